# One host of five loses all others.
# Look for: errors in the majority, which has every service. On the isolated host, a service with a leader or a lock must
# stop writing: check that with a probe of your own.
name: isolated minority
probes:
  - { name: products, host: a-1, http: { url: http://front.shop.mesh/products }, rate: 20 }
  - { name: all members, mesh: { members: 5 } }
steps:
  - { name: before, wait: 3s }
  - name: isolated
    fault: { between: [{ nodes: [c-1] }], partition: true, for: 15s }
    expect:
      - { probe: products, success: 99% }
      - { probe: products, p99: 1s, after: 5s }
  - { name: healing, waitFor: all members, timeout: 30s }
  - name: healed
    wait: 5s
    expect:
      - { probe: products, success: 99% }
