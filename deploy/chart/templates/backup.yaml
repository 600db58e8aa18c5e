{{- /* The fields that the pods of the CronJob and of the shell share. Takes the context, the command and the user. */ -}}
{{- define "ostraka.backupPod" -}}
{{- $command := index . 1 -}}
{{- $user := index . 2 -}}
{{- with index . 0 -}}
{{- $name := include "ostraka.name" . -}}
{{- $s3 := .Values.backup.s3 -}}
automountServiceAccountToken: false
{{ include "ostraka.pod" . }}
containers:
  - name: backup
    {{- include "ostraka.image" . | nindent 4 }}
    command: {{ $command }}
    env:
      - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
      - name: OSTRAKA_ENDPOINTS
        value: {{ include "ostraka.endpoints" . }}
      - {name: OSTRAKA_TIMEOUT, value: "60"}
      {{- if $s3.bucket }}
      - {name: BACKUP_REMOTE, value: {{ printf "s3:%s/%s" $s3.bucket ($s3.path | default (printf "%s/%s" .Release.Namespace $name) | trimAll "/") | quote }}}
      - {name: BACKUP_REMOTE_KEPT, value: "{{ int $s3.keep }}"}
      # These variables define the remote `s3`, so rclone needs no configuration file.
      - {name: RCLONE_CONFIG, value: /dev/null}
      - {name: RCLONE_CONFIG_S3_TYPE, value: s3}
      - {name: RCLONE_CONFIG_S3_PROVIDER, value: {{ $s3.provider | default (empty $s3.endpoint | ternary "AWS" "Other") | quote }}}
      {{- with $s3.endpoint }}
      - {name: RCLONE_CONFIG_S3_ENDPOINT, value: {{ quote . }}}
      {{- end }}
      {{- with $s3.region }}
      - {name: RCLONE_CONFIG_S3_REGION, value: {{ quote . }}}
      {{- end }}
      - {name: RCLONE_CONFIG_S3_NO_CHECK_BUCKET, value: "true"} # The credentials need no permission to create buckets.
      - name: RCLONE_CONFIG_S3_ACCESS_KEY_ID
        valueFrom: {secretKeyRef: {name: {{ quote $s3.credentialsSecret }}, key: AWS_ACCESS_KEY_ID}}
      - name: RCLONE_CONFIG_S3_SECRET_ACCESS_KEY
        valueFrom: {secretKeyRef: {name: {{ quote $s3.credentialsSecret }}, key: AWS_SECRET_ACCESS_KEY}}
      {{- if $s3.caSecret }}
      - {name: RCLONE_CA_CERT, value: /etc/ostraka/certs/s3-ca.crt}
      {{- end }}
      {{- end }}
    resources:
      {{- toYaml .Values.backup.resources | nindent 6 }}
    {{- include "ostraka.containerSecurity" . | nindent 4 }}
    volumeMounts:
      - {name: backups, mountPath: /backups}
      - {name: certs, mountPath: /etc/ostraka/certs, readOnly: true}
      - {name: tmp, mountPath: /tmp}
volumes:
  - name: backups
    persistentVolumeClaim: {claimName: {{ $name }}-backups}
  - name: tmp
    emptyDir: {}
  - name: certs
    projected:
      defaultMode: 0440
      sources:
        - secret: {name: {{ $name }}-{{ $user }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
        - secret: {name: {{ $name }}-node, items: [{key: ca.crt, path: ca.crt}]} # Excludes the nodes' private key.
        {{- if and $s3.bucket $s3.caSecret }}
        - secret: {name: {{ quote $s3.caSecret }}, items: [{key: ca.crt, path: s3-ca.crt}]}
        {{- end }}
{{- end -}}
{{- end -}}

{{- $name := include "ostraka.name" . -}}
{{- $backup := .Values.backup -}}
{{- if $backup.enabled -}}
# Daily backups on a volume of their own. See "Backups in Kubernetes" in ../README.md.
# The pods do not have the label of the nodes, so the Services and the disruption budget do not count them.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}-backup}
  annotations: {helm.sh/resource-policy: keep} # `helm uninstall` does not delete the backups.
spec:
  # Set storageClassName to storage that does not fail together with the nodes' volumes.
  {{- with $backup.storage.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ $backup.storage.size }}}} # The volume holds the retained backups and the one that is being written.
---
apiVersion: batch/v1
kind: CronJob
{{ include "ostraka.metadata" (list . "-backup" "-backup") }}
spec:
  schedule: {{ quote $backup.schedule }} # The alert OstrakaBackupOld assumes one backup a day.
  timeZone: Etc/UTC
  {{- if $backup.suspend }}
  suspend: true
  {{- end }}
  concurrencyPolicy: Forbid # This does not cover a Job that is started by hand, so the script also takes a lock.
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600 # A run that hangs would prevent all later ones.
      template:
        metadata: {labels: {app.kubernetes.io/name: {{ $name }}-backup, app.kubernetes.io/component: job}}
        spec:
          restartPolicy: Never
          {{- $command := printf "[/opt/ostraka/backup.sh, /backups, \"%d\"] # The last argument is the number of backups to keep." (int $backup.keep) }}
          {{- include "ostraka.backupPod" (list . $command "backup") | nindent 10 }}
---
# A pod with the volume of the CronJob. Scale it to 1 to list, copy or restore backups with `kubectl exec`.
# It has the admin's certificate, because the user of the CronJob may not restore.
apiVersion: apps/v1
kind: Deployment
{{ include "ostraka.metadata" (list . "-backup-shell" "-backup") }}
spec:
  replicas: {{ ternary 1 0 $backup.shell }} # While the pod runs, a Job on another worker node cannot mount the volume.
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: {{ $name }}-backup, app.kubernetes.io/component: shell}}
  template:
    metadata: {labels: {app.kubernetes.io/name: {{ $name }}-backup, app.kubernetes.io/component: shell}}
    spec:
      terminationGracePeriodSeconds: 1
      {{- include "ostraka.backupPod" (list . "[sleep, infinity]" "admin") | nindent 6 }}
{{- if .Values.setup.enabled }}
{{- $pod := include "ostraka.backupPod" (list . "[test, -w, /backups]" "backup") }}
---
# Most storage classes bind a claim only when a pod uses it. Without this Job, `helm install --wait` would wait for the first backup.
apiVersion: batch/v1
kind: Job
{{ include "ostraka.metadata" (list . (printf "-volume-%s" (sha256sum $pod | trunc 8)) "-backup") }}
spec:
  backoffLimit: 3
  template:
    metadata: {labels: {app.kubernetes.io/name: {{ $name }}-backup, app.kubernetes.io/component: volume}}
    spec:
      restartPolicy: Never
      {{- $pod | nindent 6 }}
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
# These pods can read all data. They accept no connections, and connect only to the nodes{{ if $backup.s3.bucket }}, to S3{{ end }} and to DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "ostraka.metadata" (list . "-backup" "-backup") }}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}-backup}}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 7401}]
      to: [{podSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}}]
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
    {{- if $backup.s3.bucket }}
    {{- range .Values.networkPolicy.s3Egress }}
    - {{ toJson . }}
    {{- else }}
    {{- $url := urlParse $backup.s3.endpoint }}
    - ports: [{port: {{ regexFind ":[0-9]+$" $url.host | trimPrefix ":" | default (ternary 80 443 (eq $url.scheme "http")) }}}]
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
