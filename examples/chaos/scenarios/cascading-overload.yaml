# Pricing, at the end of a chain, becomes slow while many customers use their carts. Requests pile up in cart and front.
# Look for: pages that do not need the slow service and fail all the same, because they share threads or connections with those
# that do. Look also for a service that stays overloaded after the cause is gone.
name: cascading overload
probes:
  - { name: products, host: a-1, http: { url: http://front.shop.mesh/products } }
  - { name: carts, host: a-1, http: { url: http://front.shop.mesh/carts/alice }, rate: 40 }
steps:
  - { name: before, wait: 5s }
  - name: slow pricing
    fault: { services: [pricing.shop], delay: { by: 3s }, for: 12s }
    expect:
      - { probe: products, success: 99%, p99: 2s }
  - name: after
    wait: 15s
    expect:
      - { probe: carts, recovery: 10s }
      - { service: pricing.shop, success: 99%, after: 10s }
