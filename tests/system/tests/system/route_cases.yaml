# Routes, requests, and their results. `route_cases.rs` describes the mesh and the fields.
groups:
  - name: without routes
    routes: []
    cases: [{ request: { path: / }, expect: { any_of: [echo-v1, echo-v2, echo-v3] } }]

  - name: paths
    rules:
      - { matches: [{ path: { value: /shop/ } }], backendRefs: [{ name: echo-v1, port: 80 }] }
      - { matches: [{ path: { value: /shop/cart } }], backendRefs: [{ name: echo-v2, port: 80 }] }
      - { matches: [{ path: { type: Exact, value: /shop/cart } }], backendRefs: [{ name: echo-v3, port: 80 }] }
      - { matches: [{ path: { type: RegularExpression, value: '/shop/cart/\d+' } }], backendRefs: [{ name: echo-v1, port: 80 }] }
      - { matches: [{ path: { type: RegularExpression, value: /shop/cart/1.* } }], backendRefs: [{ name: echo-v3, port: 80 }] }
    cases:
      - { request: { path: /shop }, expect: { backend: echo-v1 } }
      - { request: { path: /shop/carts }, expect: { backend: echo-v1 } }
      - { request: { path: /shop/cart/ }, expect: { backend: echo-v2 } }
      - { request: { path: '/shop/cart?id=1' }, expect: { backend: echo-v3 } }
      - { request: { path: /shop/cart/12 }, expect: { backend: echo-v1 } }
      - { request: { path: /shop/cart/12/x }, expect: { backend: echo-v3 } }
      - { request: { path: /shop/cart/2/x }, expect: { backend: echo-v2 } }
      - { request: { path: /Shop }, expect: { status: 404, headers: { starling-error: no-route } } }
      - { request: { path: /shopping }, expect: { status: 404 } }

  - name: methods, headers and queries
    rules:
      - { matches: [{ queryParams: [{ name: q, value: a b }] }], backendRefs: [{ name: echo-v1, port: 80 }] }
      - { matches: [{ headers: [{ name: X-Team, value: red }] }], backendRefs: [{ name: echo-v2, port: 80 }] }
      - matches: [{ headers: [{ name: x-team, value: red }, { name: x-app, type: RegularExpression, value: ios/.+ }] }]
        backendRefs: [{ name: echo-v3, port: 80 }]
      - { matches: [{ method: DELETE }, { headers: [{ name: host, value: admin.example }] }], backendRefs: [{ name: echo-v1, port: 80 }] }
    cases:
      - { request: { path: '/?x=1&q=a%20b' }, expect: { backend: echo-v1 } }
      - { request: { path: '/?q=c&q=a+b' }, expect: { status: 404 } }
      - { request: { path: '/?q=a+b', headers: { x-team: red } }, expect: { backend: echo-v2 } }
      - { request: { path: /, headers: { x-team: Red } }, expect: { status: 404 } }
      - { request: { path: /, headers: { x-team: red, x-app: ios/17 } }, expect: { backend: echo-v3 } }
      - { request: { path: /, headers: { x-team: red, x-app: not ios/17 } }, expect: { backend: echo-v2 } }
      - { request: { method: DELETE, path: /, headers: { x-team: red, x-app: ios/17 } }, expect: { backend: echo-v1 } }
      - { request: { path: /, headers: { host: admin.example } }, expect: { backend: echo-v1 } }

  - name: several routes
    routes:
      - metadata: { name: a-new, creationTimestamp: null }
        rules: [{ backendRefs: [{ name: echo-v1, port: 80 }] }, { matches: [{ path: { value: /new } }], backendRefs: [{ name: echo-v1, port: 80 }] }]
      - metadata: { name: c-old, creationTimestamp: '2020-05-01T00:00:00Z' }
        rules: [{ backendRefs: [{ name: echo-v3, port: 80 }] }]
      - metadata: { name: b-old, creationTimestamp: '2020-05-01T00:00:00Z' }
        rules: [{ backendRefs: [{ name: echo-v2, port: 80 }] }]
      - metadata: { name: other-port, creationTimestamp: '2019-05-01T00:00:00Z' }
        parent: { port: 81 }
        rules: [{ backendRefs: [{ name: echo-v3, port: 80 }] }]
      - metadata: { name: own-view, namespace: consumer }
        parent: { namespace: default }
        rules: [{ matches: [{ path: { value: /mine } }], backendRefs: [{ name: echo-v3, namespace: default, port: 80 }] }]
    cases:
      - { request: { path: /mine }, expect: { backend: echo-v2 } }
      - { request: { path: /new }, expect: { backend: echo-v1 } }
      - { request: { path: /mine, from: web.consumer }, expect: { backend: echo-v3 } }
      - { request: { path: /new, from: web.consumer }, expect: { status: 404 } }
      - { request: { path: /new, from: web.other }, expect: { backend: echo-v1 } }

  - name: gRPC beside HTTP
    protocol: grpc
    routes:
      - { metadata: { name: rest }, rules: [{ backendRefs: [{ name: echo-v1, port: 80 }] }] }
      - kind: GRPCRoute
        metadata: { name: rpc }
        rules:
          - { matches: [{ method: { method: Get } }], backendRefs: [{ name: echo-v1, port: 80 }] }
          - { matches: [{ method: { service: shop.Stock } }], backendRefs: [{ name: echo-v2, port: 80 }] }
          - { matches: [{ method: { service: shop.Stock, method: Reserve } }], backendRefs: [{ name: echo-v3, port: 80 }] }
          - { matches: [{ method: { type: RegularExpression, service: 'bank\..*' } }], backendRefs: [{ name: echo-v3, port: 80 }] }
    cases:
      - { request: { method: POST, path: /shop.Stock/Reserve }, expect: { backend: echo-v3 } }
      - { request: { method: POST, path: /shop.Stock/Get }, expect: { backend: echo-v2 } }
      - { request: { method: POST, path: /shop.Cart/Get }, expect: { backend: echo-v1 } }
      - { request: { method: POST, path: /bank.Pay/Get }, expect: { backend: echo-v3 } }
      - { request: { method: POST, path: /shop.Stocks/Reserve }, expect: { grpc_status: 12 } }
      - { request: { path: /healthz, headers: { content-type: text/plain } }, expect: { backend: echo-v1 } }

  - name: weights
    down: [echo-v3]
    rules:
      - { matches: [{ path: { value: /split } }], backendRefs: [{ name: echo-v1, port: 80, weight: 7 }, { name: echo-v2, port: 80, weight: 3 }] }
      - { matches: [{ path: { value: /dead } }], backendRefs: [{ name: echo-v3, port: 80, weight: 99 }, { name: echo-v2, port: 80 }] }
      - { matches: [{ path: { value: /zero } }], backendRefs: [{ name: echo-v1, port: 80, weight: 0 }] }
      - { matches: [{ path: { value: /port } }], backendRefs: [{ name: echo-v1, port: 81, weight: 99 }, { name: echo-v2, port: 80 }] }
      - { matches: [{ path: { value: /gone } }], backendRefs: [{ name: echo-v1, port: 80, weight: 0 }, { name: echo-v3, port: 80 }] }
    cases:
      - { request: { path: /split }, expect: { share: { echo-v1: 70, echo-v2: 30 } } }
      - { request: { path: /dead }, expect: { backend: echo-v2 } }
      - { request: { path: /zero }, expect: { status: 500, headers: { starling-error: no-backend } } }
      - { request: { path: /port }, expect: { backend: echo-v2 } }
      - { request: { path: /gone }, expect: { status: 503 } }

  - name: header modifiers, rewrites and mirrors
    rules:
      - matches: [{ path: { value: /old } }]
        filters:
          - type: RequestHeaderModifier
            requestHeaderModifier: { set: [{ name: X-Set, value: new }], add: [{ name: x-add, value: two }], remove: [X-Gone] }
          - { type: URLRewrite, urlRewrite: { hostname: items.example, path: { type: ReplacePrefixMatch, replacePrefixMatch: /items/ } } }
          - { type: RequestMirror, requestMirror: { backendRef: { name: echo-v2, port: 80 } } }
          - { type: ResponseHeaderModifier, responseHeaderModifier: { add: [{ name: x-list, value: b }], remove: [x-secret] } }
        backendRefs:
          - name: echo-v1
            port: 80
            filters:
              - { type: RequestHeaderModifier, requestHeaderModifier: { add: [{ name: x-add, value: three }] } }
              - { type: ResponseHeaderModifier, responseHeaderModifier: { set: [{ name: x-version, value: one }] } }
      - matches: [{ path: { value: /some } }]
        filters:
          - { type: URLRewrite, urlRewrite: { path: { type: ReplaceFullPath, replaceFullPath: /all } } }
          - { type: RequestMirror, requestMirror: { backendRef: { name: echo-v2, port: 80 }, fraction: { numerator: 1, denominator: 4 } } }
        backendRefs: [{ name: echo-v1, port: 80 }]
    cases:
      - request: { path: '/old/1?a=%2F', headers: { x-set: old, x-add: one, x-gone: x } }
        backend_sends: { headers: { x-list: a, x-secret: s } }
        expect:
          backend_gets: { path: '/items/1?a=%2F', host: items.example, headers: { x-set: new, x-add: 'one,two,three' }, absent: [x-gone] }
          headers: { x-list: 'a,b', x-version: one }
          absent: [x-secret]
          mirrored_to: [{ backend: echo-v2 }]
      - { request: { path: '/some/x?y' }, expect: { backend_gets: { path: '/all?y' }, mirrored_to: [{ backend: echo-v2, percent: 25 }] } }

  - name: redirects
    rules:
      - matches: [{ path: { value: /moved } }]
        filters: [{ type: RequestRedirect, requestRedirect: { path: { type: ReplacePrefixMatch, replacePrefixMatch: / }, statusCode: 308 } }]
      - { matches: [{ path: { value: /tls } }], filters: [{ type: RequestRedirect, requestRedirect: { scheme: https } }] }
      - { matches: [{ path: { value: /away } }], filters: [{ type: RequestRedirect, requestRedirect: { hostname: b.example, port: 80 } }] }
    cases:
      - { request: { path: '/moved/a?b', headers: { host: 'a.example:81' } }, expect: { status: 308, headers: { location: 'http://a.example:81/a?b' } } }
      - { request: { path: /tls, headers: { host: 'a.example:81' } }, expect: { status: 302, headers: { location: 'https://a.example/tls' } } }
      - { request: { path: /away, headers: { host: 'a.example:81' } }, expect: { status: 302, headers: { location: 'http://b.example/away' } } }

  - name: timeouts and retries
    rules:
      - { matches: [{ path: { value: /whole } }], timeouts: { request: 200ms }, backendRefs: [{ name: echo-v1, port: 80 }] }
      - { matches: [{ path: { value: /attempt } }], timeouts: { backendRequest: 200ms }, backendRefs: [{ name: echo-v2, port: 80 }] }
      - { matches: [{ path: { value: /codes } }], retry: { codes: [409], attempts: 1 }, backendRefs: [{ name: echo-v3, port: 80 }] }
    cases:
      - { request: { path: '/whole?delay=1h' }, expect: { status: 504, headers: { starling-error: deadline-exceeded } } }
      - { request: { path: '/attempt?delay=1h' }, expect: { status: 504, headers: { starling-error: try-timeout } } }
      - { request: { path: /codes }, backend_sends: { status: 409, first: 1 }, expect: { status: 200 } }
      - { request: { path: /codes }, backend_sends: { status: 409, first: 2 }, expect: { status: 409 } }
      - { request: { path: /codes }, backend_sends: { status: 503, first: 1 }, expect: { status: 503 } }
      - { request: { method: POST, path: /codes }, backend_sends: { status: 409, first: 1 }, expect: { status: 409 } }
