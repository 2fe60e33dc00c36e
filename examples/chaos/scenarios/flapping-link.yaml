# A host loses the network for 4 s, is back for 3 s, and again.
# Look for: errors at each return, and programs that reconnect or rebalance each time until they do nothing else.
name: flapping link
probes:
  - { name: offers, host: c-1, http: { url: http://front.shop.mesh/offers }, rate: 20 }
  - { name: all members, mesh: { members: 5 } }
steps:
  - { name: before, wait: 3s }
  - name: flapping
    fault: { between: [{ nodes: [b-1] }], partition: true, for: 4s }
    repeat: 4
    expect:
      - { probe: offers, success: 98% }
  - { name: healing, waitFor: all members, timeout: 30s }
