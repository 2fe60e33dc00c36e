# The `spec` of each kind of resource. A test in node/manifest compares the keys and values with the parsers.
AuthorizationPolicy:
  description: Restricts who can call services.
  type: object
  required: [services]
  properties:
    services:
      description: Services to protect, in the policy's namespace. Accepts names and patterns, such as orders, or* and *.
      type: array
      minItems: 1
      items: { type: string }
    action:
      description: Effect of a matching rule. The default is Allow.
      type: string
      enum: [Allow, Deny]
    mode:
      description: Audit counts and logs decisions without enforcing them. The default is Enforce.
      type: string
      enum: [Enforce, Audit]
    replaces:
      description: In Audit mode, the name of the enforced policy that this one would replace.
      type: string
    rules:
      description: The policy matches if any rule matches. An Allow policy without rules allows nothing.
      type: array
      items:
        type: object
        properties:
          from: &from
            description: Callers, of which one must match. Omit the key for any caller.
            type: array
            minItems: 1
            items:
              type: object
              required: [service]
              properties:
                service:
                  description: A service account or service (front), one in another namespace (orders.bank), or a pattern (batch/*).
                  type: string
          to: &to
            description: Requests. A request must meet all conditions of one entry. Omit the key for any request.
            type: array
            minItems: 1
            items:
              type: object
              properties:
                methods:
                  description: HTTP methods, in upper case.
                  type: array
                  minItems: 1
                  items: { type: string }
                paths:
                  description: Paths such as /items, /items/* or *.js. For gRPC, use /package.Service/Method.
                  type: array
                  minItems: 1
                  items: { type: string }
                ports:
                  description: Ports that clients call, not those that the program listens on.
                  type: array
                  minItems: 1
                  items: { type: integer, minimum: 1, maximum: 65535 }
    tests:
      description: Calls with their expected results. A change that breaks one is refused.
      type: array
      items:
        type: object
        required: [from, expect]
        properties:
          from: { description: Calling service., type: string }
          to: { description: Called service. The default is the first of services., type: string }
          request: { description: "Method and path, such as GET /items/1. The default is a TCP connection.", type: string }
          port: { description: Called port., type: integer, minimum: 1, maximum: 65535 }
          expect: { description: Expected result., type: string, enum: [allowed, denied] }

Quota:
  description: Limits the requests to one service.
  type: object
  required: [service, limits]
  properties:
    service:
      description: A service in the quota's namespace, with all its ports and instances.
      type: string
    limits:
      description: A request passes only if every limit that matches it admits it.
      type: array
      minItems: 1
      maxItems: 32
      items:
        type: object
        required: [requests, per]
        properties:
          name: { description: "Name in `starling usage`, logs and metrics.", type: string }
          requests: { description: Requests per period. 0 refuses all., type: integer, minimum: 0 }
          per:
            description: The value second sets a rate. The others set an amount per calendar window in UTC.
            type: string
            enum: [second, minute, hour, day, month]
          by:
            description: An attribute, such as caller or header:NAME, or a list of up to 8. Each value has its own limit.
          burst: { description: Number of requests that a rate admits at once after a quiet time., type: integer, minimum: 0 }
          from: *from
          to: *to
          overrides:
            description: Different limits for some values of `by`.
            type: array
            items:
              type: object
              required: [values, requests]
              properties:
                values:
                  description: Values of `by`. If `by` lists several attributes, each entry is a list.
                  type: array
                  minItems: 1
                  items: {}
                requests: { description: "Limit for each value, or unlimited.", x-kubernetes-int-or-string: true }
                burst: { description: Burst for each value., type: integer, minimum: 0 }
    mode:
      description: Audit counts and logs the requests that Enforce would refuse. The default is Enforce.
      type: string
      enum: [Enforce, Audit]
    partition:
      description: Division of a limit between nodes that do not reach each other. The default is Majority.
      type: string
      enum: [Majority, Share, Full]
    trustedHops:
      description: Number of proxies in front of the ingress, used to find the client's address.
      type: integer
      minimum: 0
      maximum: 255
    headers:
      description: The responses that get the x-ratelimit headers. The default is Refusals.
      type: string
      enum: [Refusals, Always]

Home:
  description: The places whose instances serve the service with this resource's name.
  type: object
  properties:
    places:
      description: Hosts and Services. Each place has either host or service.
      type: array
      maxItems: 64
      items:
        type: object
        properties:
          host: { description: The programs and containers of the host with this name., type: string }
          service: { description: "The pods of a Service, as NAME or NAMESPACE/NAME.", type: string }
          cluster: { description: "ID of the Service's cluster, in quotes. The controller adds it.", type: string }
    anywhere:
      description: Every instance serves. Replaces places.
      type: boolean
