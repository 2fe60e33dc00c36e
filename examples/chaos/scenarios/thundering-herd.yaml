# A zone is cut off. When it is back, all its clients catch up at once, with five times the usual load.
# Look for: latency of the ordinary users, cold caches, and retries without jitter that arrive in waves.
name: thundering herd after healing
probes:
  - { name: users, host: a-1, http: { url: http://front.shop.mesh/products } }
  - { name: herd, host: b-1, http: { url: http://front.shop.mesh/carts/alice }, rate: 50, during: [catching up] }
steps:
  - { name: before, wait: 3s }
  - { name: cut off, fault: { between: [{ zone: b }], partition: true, for: 12s } }
  - name: catching up
    wait: 20s
    expect:
      - { probe: users, success: 99%, p99: 2s }
      - { probe: herd, recovery: 15s }
