# /etc/patroni/config.yml
scope: db
name: "@HOST@"

etcd3:
  hosts: [a.etcd.default.mesh:2379, b.etcd.default.mesh:2379, c.etcd.default.mesh:2379]

restapi:
  listen: 127.0.0.1:8008
  connect_address: "@HOST@.db.default.mesh:8008"

bootstrap:
  initdb: [data-checksums, { locale: C.UTF-8 }]
  dcs:
    ttl: 30
    loop_wait: 2
    retry_timeout: 14 # The primary steps down if it cannot reach etcd for this many seconds.
    postgresql:
      use_pg_rewind: true

postgresql:
  listen: 127.0.0.1:5432
  connect_address: "@HOST@.db.default.mesh:5432"
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: /var/lib/postgresql/db
  basebackup: { checkpoint: fast }
  authentication:
    superuser: { username: postgres, password: "@PASSWORD@" }
    replication: { username: replicator, password: "@PASSWORD@" }
  pg_hba:
    - local all all peer
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
