# All three zones lose each other for a minute.
name: three zones apart
probes:
  - { name: web from a, host: a-2, http: { url: http://web.mesh/ } }
  - { name: web from b, host: b-2, http: { url: http://web.mesh/ } }
  - { name: web from c, host: c-2, http: { url: http://web.mesh/ } }
  - { name: all members, mesh: { members: 12 } }
steps:
  - { name: before, wait: 5s }
  - { name: a apart, background: true, fault: { between: [{ zone: a }], partition: true, for: 63s } }
  - { name: all apart, fault: { between: [{ zone: b }, { zone: c }], partition: true, for: 60s } }
  - { name: healing, waitFor: all members }
  - { name: healed, wait: 5s }
expect:
  - { service: web, success: 99% }
