apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: etcd-metrics }
spec:
  services: [etcd]
  rules:
    - from: [{ service: prometheus }]
      to: [{ ports: [2381], methods: [GET], paths: [/metrics] }]
  tests:
    - { from: prometheus, port: 2381, request: GET /metrics, expect: allowed }
    - { from: prometheus, port: 2379, expect: denied }
