# Scrapes the three nodes of docker-compose.yml. The `instance` label is the node name, without the port.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kvstore
    static_configs:
      - targets: [n1:7001, n2:7001, n3:7001]
    relabel_configs:
      - source_labels: [__address__]
        regex: (.+):\d+
        target_label: instance
