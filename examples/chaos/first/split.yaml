# What do callers in zone b feel if the two zones lose each other? This scenario fails: zone b has no database.
name: two zones lose each other
probes:
  - { name: web from b, host: b-1, http: { url: http://web.mesh/ }, timeout: 3s }
  - { name: db from b, host: b-1, http: { url: http://db.mesh/ }, timeout: 3s }
steps:
  - { name: before, wait: 3s }
  - name: split
    fault: { between: [{ zone: a }, { zone: b }], partition: true, for: 15s }
    expect:
      - { probe: web from b, success: 99% }
      - { probe: db from b, success: 99% }
  - name: healed
    wait: 15s
    expect:
      - { probe: db from b, recovery: 12s }
