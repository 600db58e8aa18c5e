# Prometheus configuration for one Ostraka cluster. It works unchanged with the development cluster that `make run` starts:
#   prometheus --config.file=deploy/prometheus/prometheus.yml
# For your own cluster, list the HTTP addresses of its nodes under `targets`. Use one job per cluster, with `ostraka` in its name,
# because the rules aggregate by job. For Kubernetes, use kubernetes.yml.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - ostraka.rules.yml

scrape_configs:
  - job_name: ostraka
    # With TLS, uncomment the next two lines. Add cert_file and key_file to see the names of queues, or if the nodes set `tls.http_ca`.
    # scheme: https
    # tls_config: {ca_file: ca.crt}
    static_configs:
      - targets:
          - 127.0.0.1:9401
          - 127.0.0.1:9402
          - 127.0.0.1:9403
