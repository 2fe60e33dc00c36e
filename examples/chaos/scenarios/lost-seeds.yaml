# All three seeds crash. Then an agent restarts, and must find the mesh by the members that it remembers.
# Look for: programs that need one fixed host to start, such as a configuration server.
name: lost seeds
probes:
  - { name: offers, host: a-2, http: { url: "http://cart.shop.mesh:8082/offers" } }
  - { name: b-2 is back, host: b-2, mesh: { service: cart.shop, endpoints: 2 }, when: never }
  - { name: all members, host: b-2, mesh: { members: 5 } }
steps:
  - { name: before, wait: 3s }
  - { name: seeds crash, kill: { hosts: [a-1, b-1, c-1] } }
  - { name: without seeds, wait: 8s }
  - { name: b-2 crashes, kill: { hosts: [b-2], programs: [agent] } }
  - { name: b-2 starts, start: { hosts: [b-2] } }
  - { name: b-2 joins, waitFor: b-2 is back, timeout: 30s }
  - { name: seeds start, start: { hosts: [a-1, b-1, c-1] } }
  - { name: healing, waitFor: all members, timeout: 30s }
expect:
  - { probe: offers, success: 98% }
