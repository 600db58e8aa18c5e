# Prometheus configuration for the cluster in ../compose.yaml.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - ostraka.rules.yml

scrape_configs:
  - job_name: ostraka
    scheme: https
    tls_config: # Without a certificate, the names of queues and quotas would be hidden.
      ca_file: /etc/ostraka/certs/ca.crt
      cert_file: /etc/ostraka/certs/client.crt
      key_file: /etc/ostraka/certs/client.key
    static_configs:
      - targets: ["n1:9401", "n2:9401", "n3:9401"]
