# For `promtool test rules`. Series have one sample a minute.
rule_files:
  - ../../../deploy/prometheus/starling.rules.yml
  - ../../../deploy/prometheus/starling.alerts.yml
tests:
  - name: every alert fires
    interval: 1m
    input_series:
      - { series: starling_ready, values: 1x70 }
      - { series: 'starling_requests_total{direction="outbound",src="web",dst="orders",status_class="5xx"}', values: 0+60x70 }
      - { series: 'starling_request_results_total{direction="outbound",src="web",dst="orders",result="failed"}', values: 0+60x70 }
      - { series: 'starling_errors_total{direction="outbound",src="web",dst="orders",error="no-endpoint"}', values: _x68 2700 2700 2700 }
      - { series: 'starling_errors_total{direction="inbound",src="web",dst="orders",error="denied"}', values: 0+1x70 }
      - { series: 'starling_errors_total{direction="outbound",src="web",dst="orders",error="quota"}', values: 0+6x70 }
      - { series: 'starling_refused_total{reason="refused"}', values: 0+1x70 }
      - { series: 'starling_check{check="dns"}', values: 1x70 }
      - { series: 'starling_certificate_expires_seconds{kind="node"}', values: 86400x70 }
      - { series: 'starling_members{state="down"}', values: 1x70 }
      - { series: 'starling_gossip_members_flaky', values: 1x70 }
      - { series: 'starling_usable_endpoints{dst="orders"}', values: 1x70 }
      - { series: 'starling_endpoints{dst="orders"}', values: 3x70 }
      - { series: 'starling_breaker_state{dst="orders",state="open"}', values: 1x70 }
      - { series: 'starling_retry_budget_remaining{dst="orders"}', values: 0x70 }
      - { series: 'starling_shed_total{service="orders"}', values: 0+1x70 }
      - { series: 'starling_capture_works{part="names"}', values: 1 0x69 }
      - { series: 'starling_listener_bound{name="dns.listen"}', values: 0x70 }
      - { series: 'starling_hop_peers_by_tcp', values: 1x70 }
      - { series: 'starling_clock_offset_seconds', values: -2x70 }
      - { series: 'process_open_fds', values: 900x70 }
      - { series: 'process_max_fds', values: 1000x70 }
      - { series: 'starling_access_log_dropped_total{reason="queue-full"}', values: 0+1x70 }
      - { series: 'starling_log_records_dropped_total{reason="collector"}', values: 0+1x70 }
      - { series: 'starling_udp_dropped_total{reason="queue-full"}', values: 0+1x70 }
      - { series: 'starling_log_lines_dropped_total{reason="rate-limit"}', values: 0+1x70 }
      - { series: 'starling_series_omitted', values: 9x70 }
      - { series: 'starling_gossip_stalled', values: 1x70 }
      - { series: 'starling_link_up{link="west"}', values: 0x70 }
      - { series: 'starling_gossip_local_health', values: 4x70 }
      - { series: 'starling_gossip_rejected_total{reason="datagram/replay"}', values: 0+1x70 }
      - { series: 'starling_gossip_offences_total{offence="record"}', values: _x68 1 1 1 }
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="StarlingErrorBudgetBurns"}', value: 1 }
          - { labels: '{alertname="StarlingRequestsFail"}', value: 1 }
          - { labels: '{alertname="StarlingRequestsRefused"}', value: 1 }
          - { labels: '{alertname="StarlingQuotaRefuses"}', value: 1 }
          - { labels: '{alertname="StarlingPeersRefused"}', value: 1 }
          - { labels: '{alertname="StarlingCheckFails"}', value: 1 }
          - { labels: '{alertname="StarlingCertificateExpires"}', value: 1 }
          - { labels: '{alertname="StarlingMemberLost"}', value: 1 }
          - { labels: '{alertname="StarlingMemberFlaps"}', value: 1 }
          - { labels: '{alertname="StarlingEndpointsLost"}', value: 1 }
          - { labels: '{alertname="StarlingCircuitBreakerOpen"}', value: 1 }
          - { labels: '{alertname="StarlingRetryBudgetExhausted"}', value: 1 }
          - { labels: '{alertname="StarlingLoadShed"}', value: 1 }
          - { labels: '{alertname="StarlingCaptureBroken"}', value: 1 }
          - { labels: '{alertname="StarlingListenerNotBound"}', value: 1 }
          - { labels: '{alertname="StarlingUdpBlocked"}', value: 1 }
          - { labels: '{alertname="StarlingClockWrong"}', value: 1 }
          - { labels: '{alertname="StarlingFileDescriptorsLow"}', value: 1 }
          - { labels: '{alertname="StarlingAccessLogLosesLines"}', value: 1 }
          - { labels: '{alertname="StarlingExportLosesData"}', value: 1 }
          - { labels: '{alertname="StarlingQueueOverflows"}', value: 1 }
          - { labels: '{alertname="StarlingProgramLogsLoseLines"}', value: 1 }
          - { labels: '{alertname="StarlingSeriesOmitted"}', value: 1 }
          - { labels: '{alertname="StarlingGossipStalled"}', value: 1 }
          - { labels: '{alertname="StarlingLinkDown"}', value: 1 }
          - { labels: '{alertname="StarlingHostTooSlow"}', value: 1 }
          - { labels: '{alertname="StarlingGossipRejected"}', value: 1 }
          - { labels: '{alertname="StarlingProtocolViolated"}', value: 1 }
  - name: old failures and healthy values fire no alert
    interval: 1m
    input_series:
      - { series: starling_ready, values: 1x70 }
      - { series: 'starling_requests_total{direction="outbound",src="web",dst="orders",status_class="5xx"}', values: 0x70 }
      - { series: 'starling_request_results_total{direction="outbound",src="web",dst="orders",result="failed"}', values: 0x70 }
      - { series: 'starling_errors_total{direction="outbound",src="web",dst="orders",error="no-endpoint"}', values: 2700x70 }
      - { series: 'starling_errors_total{direction="inbound",src="web",dst="orders",error="denied"}', values: 5x70 }
      - { series: 'starling_refused_total{reason="refused"}', values: 5x70 }
      - { series: 'starling_check{check="dns"}', values: 0x70 }
      - { series: 'starling_certificate_expires_seconds{kind="node"}', values: 518400x70 }
      - { series: 'starling_members{state="down"}', values: 0x70 }
      - { series: 'starling_gossip_members_flaky', values: 0x70 }
      - { series: 'starling_usable_endpoints{dst="orders"}', values: 2x70 }
      - { series: 'starling_endpoints{dst="orders"}', values: 3x70 }
      - { series: 'starling_breaker_state{dst="orders",state="open"}', values: 0x70 }
      - { series: 'starling_retry_budget_remaining{dst="orders"}', values: 10x70 }
      - { series: 'starling_shed_total{service="orders"}', values: 5x70 }
      - { series: 'starling_capture_works{part="names"}', values: 0x70 }
      - { series: 'starling_listener_bound{name="dns.listen"}', values: 1x70 }
      - { series: 'starling_hop_peers_by_tcp', values: 0x70 }
      - { series: 'starling_clock_offset_seconds', values: 0x70 }
      - { series: 'process_open_fds', values: 100x70 }
      - { series: 'process_max_fds', values: 1000x70 }
      - { series: 'starling_access_log_dropped_total{reason="queue-full"}', values: 5x70 }
      - { series: 'starling_log_records_dropped_total{reason="collector"}', values: 5x70 }
      - { series: 'starling_udp_dropped_total{reason="queue-full"}', values: 5x70 }
      - { series: 'starling_log_lines_dropped_total{reason="rate-limit"}', values: 5x70 }
      - { series: 'starling_series_omitted', values: 0x70 }
      - { series: 'starling_gossip_stalled', values: 0x70 }
      - { series: 'starling_link_up{link="west"}', values: 0x10 1x59 }
      - { series: 'starling_gossip_local_health', values: 1x70 }
      - { series: 'starling_gossip_rejected_total{reason="datagram/replay"}', values: 5x70 }
      - { series: 'starling_gossip_offences_total{offence="record"}', values: 1x70 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 70m, exp_samples: [] }
      # A Prometheus that has just started does not take old counts for a burst.
      - { expr: 'ALERTS{alertname=~"StarlingRequests.*"}', eval_time: 2m, exp_samples: [] }
  - name: standbys count while there is a primary
    interval: 1m
    input_series:
      - { series: 'starling_endpoints{dst="healthy",instance="new"}', values: 3x5 }
      - { series: 'starling_usable_endpoints{dst="healthy",instance="new"}', values: 1x5 }
      - { series: 'starling_standby_endpoints{dst="healthy",instance="new"}', values: 2x5 }
      - { series: 'starling_endpoints{dst="healthy",instance="other"}', values: 3x5 }
      - { series: 'starling_usable_endpoints{dst="healthy",instance="other"}', values: 1x5 }
      - { series: 'starling_endpoints{dst="no-primary",instance="new"}', values: 3x5 }
      - { series: 'starling_usable_endpoints{dst="no-primary",instance="new"}', values: 0x5 }
      - { series: 'starling_standby_endpoints{dst="no-primary",instance="new"}', values: 3x5 }
      - { series: 'starling_endpoints{dst="no-standby",instance="new"}', values: 3x5 }
      - { series: 'starling_usable_endpoints{dst="no-standby",instance="new"}', values: 1x5 }
      - { series: 'starling_standby_endpoints{dst="no-standby",instance="new"}', values: 0x5 }
    promql_expr_test:
      - expr: group by (dst) (ALERTS{alertname="StarlingEndpointsLost"})
        eval_time: 5m
        exp_samples:
          - { labels: '{dst="no-primary"}', value: 1 }
          - { labels: '{dst="no-standby"}', value: 1 }
  - name: timeouts count as failures
    interval: 1m
    input_series:
      - { series: 'starling_request_results_total{direction="outbound",dst="orders",instance="new",result="abandoned"}', values: 0+60x10 }
      - { series: 'starling_request_results_total{direction="outbound",dst="orders",instance="new",result="stream"}', values: 0+60x10 }
      - { series: 'starling_requests_total{direction="outbound",dst="orders",instance="new",status_class="4xx"}', values: 0+120x10 }
    promql_expr_test:
      - expr: starling:failure_ratio:rate5m
        eval_time: 10m
        exp_samples:
          - { labels: 'starling:failure_ratio:rate5m{dst="orders"}', value: 0.5 }
