{{- $name := include "ostraka.name" . -}}
{{- $metadata := dict "name" $name "namespace" .Release.Namespace "labels" (merge (dict "app.kubernetes.io/name" $name) .Values.monitoring.labels) -}}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{ toJson $metadata }}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
  podMetricsEndpoints:
    - port: http
      interval: 5s
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ $name }}-node, key: ca.crt}}
        {{- with .Values.monitoring.user }}
        cert: {secret: {name: {{ $name }}-{{ . }}, key: tls.crt}}
        keySecret: {name: {{ $name }}-{{ . }}, key: tls.key}
        {{- end }}
        # Prometheus connects to a pod's IP address, which is not in the certificate. This name is.
        serverName: {{ $name }}-client
      relabelings:
        # A pod keeps its name when it is replaced, but not its IP address.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec:
  {{- .Files.Get "files/ostraka.rules.yml" | trim | nindent 2 }}
{{- end }}
