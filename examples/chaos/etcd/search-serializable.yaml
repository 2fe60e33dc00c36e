# Random faults against etcd with serializable reads. This search fails: a member that is behind returns old values.
name: etcd with serializable reads
probes:
  - { name: keys, hosts: [a, b, c], client: python3 client.py serializable, check: register }
  - { name: role, hosts: [a, b, c], run: ./role, show: true }
random:
  roles:
    leader: { hosts: [a, b, c], select: '[ "$(./role)" != leader ] || echo "$CHAOS_HOST"' }
