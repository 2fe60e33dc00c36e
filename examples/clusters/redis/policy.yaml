apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: redis }
spec:
  services: [redis]
  rules:
    - from: [{ service: redis }, { service: app }]
  tests:
    - { from: redis, port: 26379, expect: allowed }
    - { from: app, port: 6379, expect: allowed }
    - { from: db, port: 6379, expect: denied }
