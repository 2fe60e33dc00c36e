# The shop of ../../shop on five hosts. The zones a and b can each show products and offers. Carts and orders need
# Redis and `orders`, which only zone a has. Zone c has a third catalog.
zones: { a: 2, b: 2, c: 1 }
setup: ./program setup
services:
  - name: db.shop
    hosts: [a-2, b-2]
    run: ./program db
    address: 127.0.0.1:5432
    protocol: tcp
  - name: redis.shop
    hosts: [a-2]
    run: redis-server --bind 127.0.0.1 --save '' --dir "$CHAOS_HOST_DIR"
    address: 127.0.0.1:6379
    protocol: tcp
  - name: pricing.shop
    hosts: [a-2, b-2]
    run: ./program pricing.js
    address: 127.0.0.1:50051
    protocol: grpc
    env: { LISTEN: "127.0.0.1:50051" }
  - name: cart.shop
    hosts: [a-2, b-2]
    run: ./program cart.py
    address: 127.0.0.1:8082
    calls: { pricing.shop: 9004, redis.shop: 9006 }
    env: { LISTEN: "127.0.0.1:8082", PRICING_ADDRESS: "127.0.0.1:9004", REDIS_URL: "redis://127.0.0.1:9006" }
  - name: orders.shop
    hosts: [a-2]
    run: ./program orders
    address: 127.0.0.1:8083
    calls: { cart.shop: 9002 }
    env: { LISTEN: "127.0.0.1:8083", CART_URL: "http://127.0.0.1:9002" }
  - name: catalog.shop
    hosts: [a-1, b-1, c-1]
    run: ./program catalog.py
    address: 127.0.0.1:8081
    config: { route: { try_timeout: 2s } } # All its reads are short, so a slow one may run twice.
    calls: { db.shop: 9005 }
    env: { LISTEN: "127.0.0.1:8081", DATABASE_URL: "postgresql://shop@127.0.0.1:9005/postgres" }
  - name: front.shop
    hosts: [a-1, b-1]
    run: ./program front.js
    address: 127.0.0.1:8080
    port: 80
    calls: { catalog.shop: 9001, cart.shop: 9002, orders.shop: 9003 }
    env:
      LISTEN: 127.0.0.1:8080
      CATALOG_URL: http://127.0.0.1:9001
      CART_URL: http://127.0.0.1:9002
      ORDERS_URL: http://127.0.0.1:9003
