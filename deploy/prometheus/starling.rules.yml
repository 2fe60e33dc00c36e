# Recording rules for Starling. starling.alerts.yml needs them.
#
# `rate` does not see the first value of a series, so it misses a first burst of failures. The first three rules add that value if
# the series has appeared while its agent was being scraped: it then has fewer samples than starling_ready.
groups:
  - name: starling.rules
    rules:
      - record: starling:requests:rate5m
        expr: |
          sum by (src, dst, status_class) (
            rate(starling_requests_total{direction="outbound"}[5m])
            or label_replace(
              min_over_time(starling_requests_total{direction="outbound"}[5m]) / 300
              unless starling_requests_total{direction="outbound"} offset 5m
              and count_over_time(starling_requests_total{direction="outbound"}[5m])
                < on (job, instance) group_left () max by (job, instance) (count_over_time(starling_ready[5m])),
              "first", "true", "", ""
            )
          )
      - record: starling:errors:rate5m
        expr: |
          sum by (direction, src, dst, error) (
            rate(starling_errors_total[5m])
            or label_replace(
              min_over_time(starling_errors_total[5m]) / 300
              unless starling_errors_total offset 5m
              and count_over_time(starling_errors_total[5m])
                < on (job, instance) group_left () max by (job, instance) (count_over_time(starling_ready[5m])),
              "first", "true", "", ""
            )
          )
      - record: starling:request_results:rate5m
        expr: |
          sum by (src, dst, result) (
            rate(starling_request_results_total{direction="outbound"}[5m])
            or label_replace(
              min_over_time(starling_request_results_total{direction="outbound"}[5m]) / 300
              unless starling_request_results_total{direction="outbound"} offset 5m
              and count_over_time(starling_request_results_total{direction="outbound"}[5m])
                < on (job, instance) group_left () max by (job, instance) (count_over_time(starling_ready[5m])),
              "first", "true", "", ""
            )
          )
      # Refusals are intended, so they have their own alerts and use no error budget.
      - record: starling:failure_ratio:rate5m
        expr: |
          sum by (dst) (starling:request_results:rate5m{result=~"failed|abandoned"})
          / (sum by (dst) (starling:request_results:rate5m) > 0)
      - record: starling:failure_ratio:rate1h
        expr: |
          sum by (dst) (sum_over_time(starling:request_results:rate5m{result=~"failed|abandoned"}[1h]))
          / (sum by (dst) (sum_over_time(starling:request_results:rate5m[1h])) > 0)
      - record: starling:request_duration_seconds_bucket:rate5m
        expr: sum by (dst, le) (rate(starling_request_duration_seconds_bucket{direction="outbound"}[5m]))
      - record: starling:request_duration_seconds:p99_5m
        expr: histogram_quantile(0.99, starling:request_duration_seconds_bucket:rate5m)
