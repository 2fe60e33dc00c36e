apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: db }
spec:
  services: [db, db-read]
  rules:
    - from: [{ service: db }] # replication and Patroni's API
    - from: [{ service: app }]
      to: [{ ports: [5432] }]
  tests:
    - { from: app, port: 5432, expect: allowed }
    - { from: app, to: db-read, port: 5432, expect: allowed }
    - { from: app, port: 8008, request: POST /switchover, expect: denied }
