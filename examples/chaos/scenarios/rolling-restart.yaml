# The catalogs restart one after another, then the agents of two hosts.
# Look for: programs that drop requests at SIGTERM, or that listen before they can serve. The mesh retries GET, but no POST
# that a program has received.
name: rolling restart
probes:
  - { name: products, host: a-1, http: { url: http://front.shop.mesh/products }, rate: 20 }
  - { name: three catalogs, mesh: { service: catalog.shop, endpoints: 3 }, when: start }
steps:
  - { name: before, wait: 3s }
  - { name: programs, restart: { hosts: [a-1, b-1, c-1], programs: [catalog.shop] } }
  - { name: agents, restart: { hosts: [b-1, c-1], programs: [agent] } }
  - { name: after, wait: 5s }
expect:
  - { probe: products, success: 99% }
