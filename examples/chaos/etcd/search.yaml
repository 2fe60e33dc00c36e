# Random faults against etcd with its default, linearizable reads. This search passes.
name: etcd
probes:
  - { name: keys, hosts: [a, b, c], client: python3 client.py, check: register }
  - { name: values, hosts: [a, b, c], client: python3 client.py, check: set, rate: 2 }
  - { name: role, hosts: [a, b, c], run: ./role, show: true }
random:
  roles:
    leader: { hosts: [a, b, c], select: '[ "$(./role)" != leader ] || echo "$CHAOS_HOST"' }
