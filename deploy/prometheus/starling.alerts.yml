# Alerts for Starling. They need starling.rules.yml.
groups:
  - name: starling.alerts
    rules:
      # For an objective of 99.9 % in 30 days: the last hour has used 2 % of the budget, and the failures go on.
      - alert: StarlingErrorBudgetBurns
        expr: starling:failure_ratio:rate1h > 14.4 * 0.001 and starling:failure_ratio:rate5m > 14.4 * 0.001
        labels: { severity: critical }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.dst }} fail or time out."
          description: "Run `starling stat --mesh`, and `starling stat {{ $labels.dst }} --by status`."
      - alert: StarlingRequestsFail
        expr: |
          sum by (dst, error) (starling:errors:rate5m{direction="outbound",error=~"no-such-service|no-endpoint|upstream-connect|deadline-exceeded|overloaded"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Requests to {{ $labels.dst }} fail with {{ $labels.error }} in spite of retries."
          description: "Run `starling why {{ $labels.dst }}`."
      - alert: StarlingRequestsRefused
        expr: sum by (src, dst, error) (starling:errors:rate5m{error=~"denied|refused"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "Calls of {{ $labels.src }} to {{ $labels.dst }} are refused."
          description: "Check the authorization policies, and the services in the certificate of the caller's node."
      # One client over its limit is normal. Connections are no requests, so each refused one counts.
      - alert: StarlingQuotaRefuses
        expr: |
          sum by (dst) (starling:errors:rate5m{direction="outbound",error="quota"}) > 0
          unless sum by (dst) (starling:errors:rate5m{direction="outbound",error="quota"}) < 0.05 * sum by (dst) (starling:requests:rate5m)
        labels: { severity: warning }
        annotations:
          summary: "A quota refuses many calls to {{ $labels.dst }}."
          description: "Run `starling usage {{ $labels.dst }}`."
      - alert: StarlingPeersRefused
        expr: rate(starling_refused_total[5m]) > 0 or rate(starling_quic_refused_total{reason!="noise"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses other nodes ({{ $labels.reason }})."
          description: "Run `starling check`."
      - alert: StarlingCheckFails
        expr: starling_check > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The check {{ $labels.check }} of {{ $labels.instance }} reports a problem."
          description: "Run `starling check`: it names the cause and the remedy."
      # Certificates of enrollers last 7 days and are renewed daily.
      - alert: StarlingCertificateExpires
        expr: starling_certificate_expires_seconds < 3 * 86400
        labels: { severity: critical }
        annotations:
          summary: "The {{ $labels.kind }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: "Renew it. After its end, other nodes or clients refuse it."
      - alert: StarlingMemberLost
        expr: max by (job) (starling_members{state="down"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Members that are down: {{ $value }}."
          description: "`starling members` names them. Start the host, or run `starling force-leave`."
      - alert: StarlingMemberFlaps
        expr: max by (job) (starling_gossip_members_flaky) > 0
        labels: { severity: warning }
        annotations:
          summary: "A member loses most packets, or stops again and again."
          description: "`starling members` names it."
      # Standbys are not lost while there is a primary.
      - alert: StarlingEndpointsLost
        expr: |
          max by (dst) (starling_usable_endpoints < starling_endpoints / 2)
          unless on (dst) ((starling_usable_endpoints > 0) + (starling_standby_endpoints > 0) >= starling_endpoints / 2)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.dst }} has lost its primary, or more than half of its endpoints."
          description: "Run `starling endpoints {{ $labels.dst }}`."
      - alert: StarlingCircuitBreakerOpen
        expr: max by (dst) (starling_breaker_state{state="open"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "An endpoint of {{ $labels.dst }} fails requests but looks healthy."
          description: "`starling endpoints {{ $labels.dst }} -o wide` names it. Add a health check."
      - alert: StarlingRetryBudgetExhausted
        expr: min by (dst) (starling_retry_budget_remaining) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Failed requests to {{ $labels.dst }} are no longer retried."
          description: "Run `starling why {{ $labels.dst }}`."
      - alert: StarlingLoadShed
        expr: rate(starling_shed_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.service }} on {{ $labels.instance }} gets more requests than it can serve in time."
          description: "Add an endpoint."
      # Hosts that do not use capture always report 0.
      - alert: StarlingCaptureBroken
        expr: starling_capture_works{part="names"} == 0 and max_over_time(starling_capture_works{part="names"}[1d]) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Programs on {{ $labels.instance }} no longer find services by name."
          description: "Run `starling capture install` again."
      - alert: StarlingListenerNotBound
        expr: starling_listener_bound == 0
        labels: { severity: warning }
        annotations:
          summary: "Another program on {{ $labels.instance }} has the address {{ $labels.address }}."
          description: "Stop that program, or configure another port."
      - alert: StarlingUdpBlocked
        expr: starling_hop_peers_by_tcp > 0
        for: 1h
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} reaches other nodes over TCP only, which costs more."
          description: "`starling check` names the nodes. Open the UDP port in the firewall."
      - alert: StarlingClockWrong
        expr: abs(starling_clock_offset_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }}, or of most other hosts, is wrong."
          description: "Run a time service such as chrony."
      - alert: StarlingFileDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) starling_ready
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} will soon accept no more connections."
          description: "Raise LimitNOFILE."
      - alert: StarlingAccessLogLosesLines
        expr: rate(starling_access_log_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses lines of the access log."
          description: "Its disk is full or too slow."
      - alert: StarlingExportLosesData
        expr: |
          rate(starling_spans_dropped_total[5m]) > 0
          or rate(starling_log_records_dropped_total[5m]) > 0
          or rate(starling_metric_points_dropped_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} loses data for its OTLP collector ({{ $labels.reason }})."
          description: "The agent's log has the collector's error."
      - alert: StarlingQueueOverflows
        expr: |
          rate(starling_gossip_inputs_dropped_total[5m]) > 0
          or rate(starling_udp_dropped_total{reason="queue-full"}[5m]) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops datagrams or gossip commands because a queue is full."
          description: "Check the CPU load of the host."
      - alert: StarlingProgramLogsLoseLines
        expr: rate(starling_log_lines_dropped_total{reason!~"too-long|disk-budget"}[5m]) > 0
        labels: { severity: info }
        annotations:
          summary: "{{ $labels.instance }} loses log lines of programs ({{ $labels.reason }})."
          description: "Run `starling check`."
      - alert: StarlingSeriesOmitted
        expr: starling_series_omitted > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has reached its limit of series."
          description: "Its metrics lack some services. Spread the callers over more hosts."
      - alert: StarlingGossipStalled
        expr: starling_gossip_stalled == 1
        labels: { severity: critical }
        annotations:
          summary: "The gossip loop of {{ $labels.instance }} is blocked."
          description: "Other nodes will declare it down. Restart the agent."
      - alert: StarlingLinkDown
        expr: starling_link_up == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The gateway {{ $labels.instance }} is not connected to the mesh {{ $labels.link }}."
          description: "`starling links` shows the cause, and whether other gateways are connected."
      - alert: StarlingHostTooSlow
        expr: starling_gossip_local_health >= 4
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is too slow to respond to probes."
          description: "Check the CPU load and the network of the host."
      - alert: StarlingGossipRejected
        expr: rate(starling_gossip_rejected_total{reason=~"datagram/(unsealed|bad-signature|forged-notice|replay)"}[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} rejects gossip ({{ $labels.reason }})."
          description: "The cause is corrupted packets, an attack, or a node with another group key."
      - alert: StarlingProtocolViolated
        expr: |
          rate(starling_gossip_offences_total[5m]) > 0
          or (starling_gossip_offences_total unless starling_gossip_offences_total offset 5m) > 0
        labels: { severity: critical }
        annotations:
          summary: "A member violates the gossip protocol ({{ $labels.offence }})."
          description: "The log of {{ $labels.instance }} names it."
