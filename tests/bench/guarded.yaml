# The documents of the `guarded` test in compare.py. Its requests pass the policy, and match the last rule of the route.
apiVersion: starling/v1
kind: AuthorizationPolicy
metadata: { name: guarded }
spec:
  services: [guarded]
  rules:
    - from: [{ service: web }]
      to: [{ methods: [GET], paths: [/, /items/*] }]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: { name: guarded }
spec:
  parentRefs: [{ group: "", kind: Service, name: guarded }]
  rules:
    - matches: [{ path: { value: /items } }, { headers: [{ name: x-test, value: "1" }] }]
      backendRefs: [{ name: guarded, port: 80 }]
    - filters: [{ type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: x-route, value: default }] } }]
      backendRefs: [{ name: guarded, port: 80 }]
