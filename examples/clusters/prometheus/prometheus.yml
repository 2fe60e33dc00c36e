# /etc/prometheus/prometheus.yml
scrape_configs:
  - job_name: instances
    scrape_interval: 5s
    http_sd_configs:
      - url: http://127.0.0.1:4191/v1/prometheus/instances?port=metrics
        refresh_interval: 5s
    relabel_configs:
      - { source_labels: [__meta_starling_service], target_label: job }
      - { source_labels: [__meta_starling_node], target_label: node }
