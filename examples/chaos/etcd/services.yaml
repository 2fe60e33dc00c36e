# etcd on three hosts. Its members dial each other by IP address, past the mesh.
# Needs `etcd` and `etcdctl`; Debian has them in etcd-server and etcd-client.
zones: { a: 1, b: 1, c: 1 }
services:
  - name: etcd
    address: 127.0.0.1:2379
    protocol: grpc
    run: >
      etcd --name "$CHAOS_HOST" --data-dir "$CHAOS_HOST_DIR/etcd"
      --listen-peer-urls "http://$CHAOS_ADDRESS:2380" --initial-advertise-peer-urls "http://$CHAOS_ADDRESS:2380"
      --initial-cluster a-1=http://10.78.0.1:2380,b-1=http://10.78.0.2:2380,c-1=http://10.78.0.3:2380
