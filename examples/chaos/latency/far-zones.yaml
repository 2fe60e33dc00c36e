# The zones are 80 ms apart in each direction. `ping` knows nothing of the mesh, and measures a round trip of 160 ms.
name: 80 ms between zones
steps:
  - { name: near, hosts: [a], run: ping -q -c 5 -i 0.2 b-1 }
  - { name: latency, background: true, fault: { between: [{ zone: a }, { zone: b }], latency: { by: 80ms }, for: 1m } }
  - { name: far, hosts: [a], run: ping -q -c 10 -i 0.2 b-1 }
  - { heal: latency }
  - { name: near again, hosts: [a], run: ping -q -c 5 -i 0.2 b-1 }
