apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: etcd }
spec:
  services: [etcd]
  rules:
    - from: [{ service: etcd }]
    - from: [{ service: db }] # Patroni
      to: [{ ports: [2379] }]
  tests:
    - { from: etcd, port: 2380, expect: allowed }
    - { from: db, port: 2379, expect: allowed }
    - { from: db, port: 2380, expect: denied }
    - { from: app, port: 2379, expect: denied }
