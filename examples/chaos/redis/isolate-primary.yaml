# The primary loses the network, and goes on acknowledging the writes of its own host. This scenario fails: Redis discards
# these writes when the old primary returns as a replica.
name: Redis primary isolated
probes:
  - name: values
    hosts: [a, b, c]
    write: redis-cli -e -h "$(./primary)" sadd values "$CHAOS_VALUE"
    read: redis-cli -e -h "$(./primary)" smembers values
    timeout: 2s
  - { name: role, hosts: [a, b, c], run: redis-cli role | head -n 1, show: true, rate: 2 }
  - { name: ready, hosts: [a, b, c], run: 'redis-cli -p 26379 info | grep -q slaves=2,sentinels=3', when: never }
  - { name: failover, hosts: [a, b, c], run: 'getent hosts "$(./primary)" | grep -qvw "$primary"', when: never }
  - { name: replica, hosts: [a, b, c], run: redis-cli role | grep -qx connected, when: never }
steps:
  - { name: before, waitFor: ready }
  - { name: primary, select: ./primary }
  - name: isolated
    fault: { between: [{ nodes: [$primary] }], partition: true, for: 1m }
    until: failover
    except: [$primary]
  - { name: healing, waitFor: replica, hosts: [$primary] }
  - { name: healed, wait: 3s }
