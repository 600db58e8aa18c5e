# Configuration for a Prometheus that runs in Kubernetes and scrapes the pods of ../kubernetes. ../README.md lists the setup steps.
# With the Prometheus Operator, use pod-monitor.yaml instead. Use an official Prometheus image: Debian's build cannot discover pods.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - ostraka.rules.yml

scrape_configs:
  - job_name: ostraka
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/ostraka/ca.crt
      # Prometheus connects to a pod's IP address, which is not in the certificate. This name is.
      server_name: ostraka-client
    kubernetes_sd_configs:
      - role: pod # Includes pods that are not ready.
        namespaces: {names: [ostraka]}
    relabel_configs:
      - action: keep
        source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name, __meta_kubernetes_pod_container_port_name]
        regex: ostraka;http
      # A pod keeps its name when it is replaced, but not its IP address.
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: instance
