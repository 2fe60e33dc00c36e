# The link to zone b has little bandwidth and loses packets, and each call of pricing takes 80 ms longer.
# Look for: chains of calls that multiply the delay, and timeouts that were chosen for a local network.
name: slow WAN
probes:
  - { name: cart in b, host: b-1, http: { url: http://front.shop.mesh/carts/alice }, rate: 20 }
steps:
  - { name: before, wait: 3s }
  - { name: narrow, background: true, fault: { between: [{ zone: b }], bandwidth: 32kbit, for: 30s } }
  - { name: lossy, background: true, fault: { between: [{ zone: b }], loss: 3, for: 30s } }
  - name: slow
    fault: { services: [pricing.shop], delay: { by: 80ms, jitter: 20ms }, for: 15s }
    expect:
      - { probe: cart in b, success: 95%, p99: 4s }
