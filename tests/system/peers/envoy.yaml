# Envoy on the client host, tuned according to its manual for a deadline of 1 s.
static_resources:
  listeners:
  - name: in
    address: @LISTEN@
    filter_chains:
    - filters:
      - name: hcm
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: in
          generate_request_id: false
          route_config:
            virtual_hosts:
            - name: orders
              domains: ["*"]
              routes:
              - match: {prefix: /}
                route:
                  cluster: orders
                  timeout: 1s
                  # The first try may still win after the second one began.
                  hedge_policy: {hedge_on_per_try_timeout: true}
                  retry_policy:
                    retry_on: 5xx,reset,connect-failure,refused-stream
                    num_retries: 3
                    # Three tries fit into the deadline, and normal responses take a third of this.
                    per_try_timeout: 0.3s
                    retry_back_off: {base_interval: 0.005s, max_interval: 0.05s}
                    # Each on another host.
                    host_selection_retry_max_attempts: 10
                    retry_host_predicate:
                    - name: envoy.retry_host_predicates.previous_hosts
                      typed_config:
                        "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  clusters:
  - name: orders
    type: STATIC
    connect_timeout: 0.2s
    # Least requests, among three random choices.
    load_balancing_policy:
      policies:
      - typed_extension_config:
          name: envoy.load_balancing_policies.least_request
          typed_config:
            "@type": type.googleapis.com/envoy.extensions.load_balancing_policies.least_request.v3.LeastRequest
            choice_count: 3
    circuit_breakers:
      thresholds:
      - max_connections: 2000
        # More requests would exceed the per-try timeout and be retried: 100 take 0.1 s to serve at 1,000 per
        # second. Three hosts that hang hold half of them until their tries end.
        max_requests: 100
        max_pending_requests: 100
        # The usual 20 %, and at least 50 concurrent retries, so that requests on dead connections are retried immediately.
        retry_budget: {budget_percent: {value: 20}, min_retry_concurrency: 50}
    # Active checks: out after two failures, in after two successes.
    health_checks:
    - timeout: 0.3s
      interval: 0.5s
      no_traffic_interval: 0.5s
      unhealthy_threshold: 2
      healthy_threshold: 2
      http_health_check: {path: /health}
    # Outlier detection: consecutive errors, a low success rate, or 10 % failures. A passed health check does not end an ejection.
    outlier_detection:
      consecutive_5xx: 5
      consecutive_gateway_failure: 5
      enforcing_consecutive_gateway_failure: 100
      interval: 1s
      base_ejection_time: 5s
      max_ejection_time: 30s
      max_ejection_time_jitter: 0.5s
      max_ejection_percent: 50
      successful_active_health_check_uneject_host: false
      success_rate_minimum_hosts: 5
      success_rate_request_volume: 20
      success_rate_stdev_factor: 1900
      enforcing_success_rate: 100
      failure_percentage_threshold: 20
      failure_percentage_minimum_hosts: 5
      failure_percentage_request_volume: 20
      enforcing_failure_percentage: 100
    load_assignment:
      cluster_name: orders
      endpoints:
      - lb_endpoints:
        @ENDPOINTS@
