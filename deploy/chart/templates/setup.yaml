{{- $name := include "ostraka.name" . -}}
{{- if .Values.setup.enabled -}}
{{- $plan := dict "name" $name "run" (include "ostraka.run" .) "access" .Values.access "etcd" .Values.etcd "leader_zones" .Values.preferLeaders "timeout_s" .Values.setup.timeoutSeconds "init" (ne (toString .Values.setup.init) "false") -}}
# This is not a hook. A hook would run only after the pods are ready, which they are only after this Job has formed the cluster.
apiVersion: batch/v1
kind: Job
{{ include "ostraka.metadata" (list . (printf "-setup-%s" (include "ostraka.run" .)) "-setup") }}
spec:
  backoffLimit: 2
  podFailurePolicy: # Exit code 2 means that a setting is invalid.
    rules: [{action: FailJob, onExitCodes: {containerName: setup, operator: In, values: [2]}}]
  template:
    {{- include "ostraka.jobMetadata" (list . "-setup") | nindent 4 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}-setup
      # Python as the first process ignores SIGTERM, and the Job of an earlier revision must not keep running.
      terminationGracePeriodSeconds: 1
      {{- include "ostraka.pod" . | nindent 6 }}
      containers:
        - name: setup
          {{- include "ostraka.image" . | nindent 10 }}
          command: [python, /scripts/configure.py]
          {{- /* Kubernetes would expand $(NAME) and $$ in a prefix. */}}
          args: [{{ toJson $plan | replace "$" "\\u0024" | quote }}]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: OSTRAKA_ENDPOINTS
              value: {{ include "ostraka.endpoints" . }}
          {{- include "ostraka.jobResources" . | nindent 10 }}
          {{- include "ostraka.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: scripts, mountPath: /scripts, readOnly: true}
            - {name: certs, mountPath: /etc/ostraka/certs, readOnly: true}
      volumes:
        - name: scripts
          configMap: {name: {{ $name }}-scripts}
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ $name }}-admin, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              - secret: {name: {{ $name }}-node, items: [{key: ca.crt, path: ca.crt}]}
---
# The Job records here that it has formed the cluster. The chart sets no data, so an upgrade keeps that record.
apiVersion: v1
kind: ConfigMap
{{ include "ostraka.metadata" (list . "-setup" "-setup") }}
---
{{ include "ostraka.account" (list . "setup") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "ostraka.metadata" (list . "-setup" "-setup") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-setup], verbs: [get, update]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [batch], resources: [jobs], verbs: [list, delete]} # The names of the earlier Jobs are not known here.
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
    resourceNames:
      {{- range until (int .Values.replicas) }}
      - {{ $name }}-{{ . }}
      {{- end }}
{{- end }}
