# The certificate of a host ends while a partition keeps it from its enroller. After the healing it must return by itself.
# Look for: credentials of your own that end in a long partition, such as tokens and leases, and whether they are renewed after it.
name: certificates that end during a partition
probes:
  - { name: offers in a, host: a-1, http: { url: http://front.shop.mesh/offers } }
  - { name: offers from c, host: c-1, http: { url: http://front.shop.mesh/offers }, rate: 1 }
  - { name: renewed, host: c-1, run: starling identity --renew, when: never }
steps:
  - name: enroller
    hosts: [a-1]
    run: starling ca enroller --dir "$CHAOS_CA" --name a-1 --service '*/*' --out "$CHAOS_HOST_DIR/identity" --force && starling reload
  - { name: cut off, background: true, fault: { between: [{ zone: c }], partition: true, for: 70s } }
  - name: short certificate
    hosts: [c-1]
    run: starling ca issue --dir "$CHAOS_CA" --name c-1 --ttl 1m --out "$CHAOS_HOST_DIR/identity" --force && starling reload
  - { name: certificate ends, waitFor: cut off }
  - { name: return, waitFor: offers from c, timeout: 90s }
  - { name: renewal, waitFor: renewed, timeout: 30s }
expect:
  - { probe: offers in a, success: 99% }
