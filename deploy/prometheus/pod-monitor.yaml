# Makes the Prometheus Operator scrape the pods of ../kubernetes. Apply it in their namespace. The job is named NAMESPACE/ostraka.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: ostraka, labels: {app.kubernetes.io/name: ostraka}}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: ostraka}}
  podMetricsEndpoints:
    - port: http
      interval: 5s
      scheme: https
      tlsConfig:
        ca: {secret: {name: ostraka-node, key: ca.crt}}
        # Prometheus connects to a pod's IP address, which is not in the certificate. This name is.
        serverName: ostraka-client
      relabelings:
        # A pod keeps its name when it is replaced, but not its IP address.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
