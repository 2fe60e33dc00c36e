# The leader loses the network. This scenario passes: the two other members elect a new leader, the old one refuses all
# writes, and no acknowledged write is lost.
name: etcd leader isolated
probes:
  - name: values
    hosts: [a, b, c]
    write: etcdctl --command-timeout 1500ms put "value/$CHAOS_VALUE" x
    read: etcdctl get --prefix value/ --keys-only
    rate: 2
  - { name: role, hosts: [a, b, c], run: ./role, show: true }
steps:
  - { name: before, wait: 3s }
  - { name: leader, hosts: [a, b, c], select: '[ "$(./role)" != leader ] || echo "$CHAOS_HOST"' }
  - name: isolated
    fault: { between: [{ nodes: [$leader] }], partition: true, for: 15s }
    expect:
      - { probe: values, hosts: [$leader], failure: 100% }
      - { probe: values, except: [$leader], recovery: 10s }
  - name: healed
    wait: 20s
    expect:
      - { probe: values, recovery: 15s }
