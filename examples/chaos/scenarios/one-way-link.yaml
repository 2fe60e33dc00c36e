# Packets of zone b get lost, and those to it arrive: a firewall rule in one direction.
# Look for: requests that were processed although their caller saw a timeout. A retry of a write then runs twice.
name: one-way link
probes:
  - { name: offers in a, host: a-1, http: { url: http://front.shop.mesh/offers } }
  - { name: offers from c, host: c-1, http: { url: http://front.shop.mesh/offers } }
  - { name: all members, mesh: { members: 5 } }
steps:
  - { name: before, wait: 3s }
  - name: one way
    fault: { between: [{ zone: b }], oneWay: true, partition: true, for: 15s }
    expect:
      - { probe: offers in a, success: 99%, after: 5s }
      - { probe: offers from c, success: 99%, after: 5s }
  - { name: healing, waitFor: all members, timeout: 30s }
