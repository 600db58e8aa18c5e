{{- $name := include "ostraka.name" . -}}
# A headless Service, which gives each pod a stable DNS name. Its own name resolves to all pods, and new pods join through it.
apiVersion: v1
kind: Service
{{ include "ostraka.metadata" (list $ "" "") }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Nodes must resolve each other's names before they can become ready.
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: client, port: 7401}
    - {name: replica, port: 7501}
    - {name: http, port: 9401}
---
# Clients first connect to {{ $name }}-client.{{ .Release.Namespace }}.svc:7401, where they discover the addresses of the pods.
apiVersion: v1
kind: Service
{{ include "ostraka.metadata" (list $ "-client" "") }}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: client, port: 7401}
    {{- if .Values.etcd.enabled }}
    # A named target port excludes the pods that have not been updated yet.
    - {name: etcd, port: 2379, targetPort: etcd}
    - {name: etcd-http, port: 2381, targetPort: etcd-http}
    {{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "ostraka.metadata" (list $ "" "") }}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}]
    # This rule admits Prometheus. Probes need no rule, because traffic from a pod's own host is always allowed.
    - ports: [{port: http}]
      from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}}}]
    - ports: [{port: replica}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}}]
    {{- if .Values.setup.enabled }}
    # The setup Job asks the nodes whether they are ready.
    - ports: [{port: http}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}-setup}}}]
    {{- end }}
    {{- if .Values.etcd.enabled }}
    - ports: [{port: etcd}, {port: etcd-http}]
    {{- end }}
{{- end }}
