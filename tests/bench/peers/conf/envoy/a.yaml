static_resources:
  listeners:
  - name: http
    address: {socket_address: {address: 127.0.0.1, port_value: 8080}}
    filter_chains:
    - filters:
      - name: hcm
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: http
          codec_type: AUTO
          generate_request_id: false
          route_config: {virtual_hosts: [{name: v, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: http, timeout: 0s}}]}]}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  - name: tcp
    address: {socket_address: {address: 127.0.0.1, port_value: 8081}}
    filter_chains:
    - filters:
      - name: tcp
        typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: tcp, cluster: tcp}
  - name: tcphttp
    address: {socket_address: {address: 127.0.0.1, port_value: 8082}}
    filter_chains:
    - filters:
      - name: tcp
        typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: tcphttp, cluster: tcphttp}
  clusters:
  - name: http
    type: STATIC
    connect_timeout: 5s
    load_assignment: {cluster_name: http, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 10.77.0.2, port_value: 8443}}}}]}]}
    circuit_breakers: &unlimited {thresholds: [{max_connections: 100000, max_pending_requests: 100000, max_requests: 100000}]}
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
    transport_socket:
      name: tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        sni: mesh-b.test
        common_tls_context:
          alpn_protocols: ["h2"]
          tls_params: &params {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}
          tls_certificates: &identity [{certificate_chain: {filename: "@CERTS@/a.crt"}, private_key: {filename: "@CERTS@/a.key"}}]
          validation_context: &trust
            trusted_ca: {filename: "@CERTS@/ca.pem"}
            match_typed_subject_alt_names: [{san_type: DNS, matcher: {exact: mesh-b.test}}]
  - name: tcp
    type: STATIC
    connect_timeout: 5s
    load_assignment: {cluster_name: tcp, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 10.77.0.2, port_value: 8444}}}}]}]}
    circuit_breakers: *unlimited
    transport_socket: &opaque_tls
      name: tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        sni: mesh-b.test
        common_tls_context: {tls_params: *params, tls_certificates: *identity, validation_context: *trust}
  - name: tcphttp
    type: STATIC
    connect_timeout: 5s
    load_assignment: {cluster_name: tcphttp, endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 10.77.0.2, port_value: 8445}}}}]}]}
    circuit_breakers: *unlimited
    transport_socket: *opaque_tls
