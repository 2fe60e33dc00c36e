# Nothing is down: one catalog accepts connections and never responds, and then one host loses a third of its packets.
# Look for: health checks that pass while users wait, and calls without a timeout. In the first seconds, more requests wait for
# the frozen program than the retry budget allows to repeat.
name: gray failure
probes:
  - { name: catalog, host: a-2, http: { url: "http://catalog.shop.mesh:8081/products" }, rate: 20 }
steps:
  - { name: before, wait: 5s }
  - { name: freeze, pause: { hosts: [a-1], programs: [catalog.shop] } }
  - name: frozen program
    wait: 12s
    expect:
      - { probe: catalog, success: 99%, p99: 3s, after: 5s }
  - { name: thaw, resume: { hosts: [a-1] } }
  - name: lossy host
    fault: { between: [{ nodes: [a-1] }], loss: 33, for: 12s }
    expect:
      - { probe: catalog, success: 98% }
