# Random faults against Redis with Sentinel. This search fails: replication is asynchronous, and a primary that is cut off
# keeps serving its own host.
name: Redis with Sentinel
probes:
  - { name: keys, hosts: [a, b, c], client: /usr/bin/python3 client.py, check: register }
  - { name: values, hosts: [a, b, c], client: /usr/bin/python3 client.py, check: set }
  - { name: role, hosts: [a, b, c], run: redis-cli role | head -n 1, show: true }
  - { name: ready, hosts: [a, b, c], run: 'redis-cli -p 26379 info | grep -q slaves=2,sentinels=3', when: never }
steps:
  - { name: before, waitFor: ready }
random:
  programs: [redis]
  roles:
    primary: { select: ./primary }
