# Scrapes the three nodes of deploy/compose/docker-compose.yml, which require TLS and a token.
rule_files: [alerts.yml]

scrape_configs:
  - job_name: kvstore
    scrape_interval: 15s
    scheme: https
    tls_config: {ca_file: /keys/ca.pem}
    authorization: {credentials_file: /keys/prometheus.token}
    static_configs:
      - targets: [n1:7001, n2:7001, n3:7001]
