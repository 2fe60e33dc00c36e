# Redis with Sentinel on three hosts. Its members dial each other by IP address, past the mesh.
# Needs `redis-server` and `redis-cli`; Debian has them in redis-server.
zones: { a: 1, b: 1, c: 1 }
services:
  - name: redis
    address: 127.0.0.1:6379
    protocol: tcp
    run: |
      [ "$CHAOS_HOST" = a-1 ] || set -- --replicaof 10.78.0.1 6379
      exec redis-server --protected-mode no --dir "$CHAOS_HOST_DIR" --repl-diskless-sync-delay 0 "$@"
  - name: sentinel
    address: 127.0.0.1:26379
    protocol: tcp
    run: |
      cat >"$CHAOS_HOST_DIR/sentinel.conf" <<END
      sentinel monitor main 10.78.0.1 6379 2
      sentinel down-after-milliseconds main 2000
      sentinel failover-timeout main 5000
      END
      exec redis-server "$CHAOS_HOST_DIR/sentinel.conf" --sentinel
