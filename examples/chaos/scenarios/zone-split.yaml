# Zone b loses zone a, and c with it. Each side must serve with what it has.
# Look for: calls that need the other zone, such as those to a database with one primary. Here these are the carts of zone b.
# Look also for connection pools that keep dead connections after the healing.
name: split of two zones
probes:
  - { name: offers in a, host: a-1, http: { url: http://front.shop.mesh/offers } }
  - { name: offers in b, host: b-1, http: { url: http://front.shop.mesh/offers } }
  - { name: cart in b, host: b-1, http: { url: http://front.shop.mesh/carts/alice }, rate: 5 }
steps:
  - { name: before, wait: 3s }
  - name: split
    fault: { between: [{ zone: b }], partition: true, for: 15s }
    expect:
      - { probe: offers in a, success: 99%, after: 5s }
      - { probe: offers in b, success: 99%, after: 5s }
  - name: healed
    wait: 20s
    expect:
      - { probe: cart in b, recovery: 15s }
