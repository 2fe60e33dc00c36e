# The zones a and b lose each other, but both reach zone c. Gossip passes the bridge, and requests do not.
# Look for: endpoints that count as alive and cannot be reached. Leader elections may never settle in such a network.
name: bridge node
probes:
  - { name: offers in a, host: a-1, http: { url: http://front.shop.mesh/offers } }
  - { name: offers from c, host: c-1, http: { url: http://front.shop.mesh/offers } }
steps:
  - { name: before, wait: 3s }
  - name: bridged
    fault: { between: [{ zone: a }, { zone: b }], partition: true, for: 20s }
    expect:
      - { probe: offers in a, success: 99%, after: 5s }
      - { probe: offers from c, success: 99%, after: 5s }
  - name: healed
    wait: 5s
    expect:
      - { probe: offers in a, success: 99% }
