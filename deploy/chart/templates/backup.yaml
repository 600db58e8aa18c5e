{{- /* The time between two backups, if the schedule has more than one a day. For an irregular one, this is a lower bound. */ -}}
{{- define "ostraka.backupPeriod" -}}
{{- $fields := regexSplit " +" (.Values.backup.schedule | replace "@hourly" "0 *") -1 -}}
{{- if gt (len $fields) 1 -}}
{{- $isHourly := regexMatch "^[0-9]+$" (first $fields) -}}
{{- $field := index $fields (ternary 1 0 $isHourly) -}}
{{- if not (regexMatch "^[0-9]+$" $field) -}}
{{ regexFind "^[*]/[0-9]+$" $field | trimPrefix "*/" | default "1" }}{{ ternary "h" "m" $isHourly }}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The variables of backup.sh and rclone, as JSON by name. Later ones replace earlier ones, because a name must be unique. */ -}}
{{- define "ostraka.backupVariables" -}}
{{- $s3 := .Values.backup.s3 -}}
{{- $values := dict "OSTRAKA_TIMEOUT" 60 "BACKUP_PERIOD" (include "ostraka.backupPeriod" .) -}}
{{- $variables := dict -}}

{{- if $s3.bucket -}}
  {{- $path := $s3.path | default (printf "%s/%s" .Release.Namespace (include "ostraka.name" .)) | trimAll "/" -}}
  {{- $_ := set $values "BACKUP_REMOTE" (printf "s3:%s/%s" $s3.bucket $path) -}}
  {{- $_ := set $values "BACKUP_REMOTE_KEPT" $s3.keep -}}
  {{- $_ := set $values "RCLONE_CONFIG" "/dev/null" -}}
  {{- if $s3.caSecret -}}
    {{- $_ := set $values "RCLONE_CA_CERT" "/etc/ostraka/certs/s3-ca.crt" -}}
  {{- end -}}

  {{- /* These define the remote `s3`. With no_check_bucket, the credentials need no permission to create buckets. */ -}}
  {{- $provider := $s3.provider | default (empty $s3.endpoint | ternary "AWS" "Other") -}}
  {{- $remote := dict "type" "s3" "provider" $provider "endpoint" $s3.endpoint "region" $s3.region "no_check_bucket" true -}}
  {{- if $s3.podIdentity -}}
    {{- $_ := set $remote "env_auth" true -}}
  {{- else -}}
    {{- range list "ACCESS_KEY_ID" "SECRET_ACCESS_KEY" -}}
      {{- $variable := printf "RCLONE_CONFIG_S3_%s" . -}}
      {{- $source := dict "secretKeyRef" (dict "name" $s3.credentialsSecret "key" (printf "AWS_%s" .)) -}}
      {{- $_ := set $variables $variable (dict "name" $variable "valueFrom" $source) -}}
    {{- end -}}
  {{- end -}}
  {{- range list $remote ($s3.options | default dict) -}}
    {{- range $option, $value := . -}}
      {{- $_ := set $values (printf "RCLONE_CONFIG_S3_%s" (upper $option)) $value -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- range $variable, $value := $values -}}
  {{- with ternary $value (toJson $value) (kindIs "string" $value) -}}
    {{- $_ := set $variables $variable (dict "name" $variable "value" .) -}}
  {{- end -}}
{{- end -}}
{{- range .Values.backup.env -}}
  {{- $_ := set $variables .name . -}}
{{- end -}}
{{- toJson $variables -}}
{{- end -}}

{{- /* The fields that the pods of the CronJob and of the shell share. Takes the context, the command and the user. */ -}}
{{- define "ostraka.backupPod" -}}
{{- $command := index . 1 -}}
{{- $user := index . 2 -}}
{{- with index . 0 -}}
{{- $name := include "ostraka.name" . -}}
{{- $s3 := .Values.backup.s3 -}}
automountServiceAccountToken: false
{{- if $s3.podIdentity }}
serviceAccountName: {{ (.Values.backup.serviceAccount).name | default (printf "%s-backup" $name) | quote }}
{{- end }}
{{ include "ostraka.pod" . }}
containers:
  - name: backup
    {{- include "ostraka.image" . | nindent 4 }}
    command: {{ $command }}
    env:
      - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
      - name: OSTRAKA_ENDPOINTS
        value: {{ include "ostraka.endpoints" . }}
      {{- range include "ostraka.backupVariables" . | fromJson }}
      - {{ toJson . }}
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
# Daily backups on the volume of backup-volume.yaml. See "Backups in Kubernetes" in ../README.md.
# The pods do not have the label of the nodes, so the Services and the disruption budget do not count them.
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
      podFailurePolicy: # Exit code 7 means that only the deletion of old backups has failed. Retries would fill the volume.
        rules: [{action: FailJob, onExitCodes: {containerName: backup, operator: In, values: [7]}}]
      activeDeadlineSeconds: 21600 # A run that hangs would prevent all later ones.
      template:
        {{- include "ostraka.jobMetadata" (list . "-backup" "job") | nindent 8 }}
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
    {{- include "ostraka.jobMetadata" (list . "-backup" "shell") | nindent 4 }}
    spec:
      terminationGracePeriodSeconds: 1
      {{- include "ostraka.backupPod" (list . "[sleep, infinity]" "admin") | nindent 6 }}
{{- if .Values.setup.enabled }}
{{- $metadata := include "ostraka.jobMetadata" (list . "-backup" "volume") }}
{{- $pod := include "ostraka.backupPod" (list . "[test, -w, /backups]" "backup") }}
---
# Most storage classes bind a claim only when a pod uses it. Without this Job, `helm install --wait` would wait for the first backup.
apiVersion: batch/v1
kind: Job
{{ include "ostraka.metadata" (list . (printf "-volume-%s" (print $metadata $pod | sha256sum | trunc 8)) "-backup") }}
spec:
  backoffLimit: 3
  template:
    {{- $metadata | nindent 4 }}
    spec:
      restartPolicy: Never
      {{- $pod | nindent 6 }}
{{- end }}
{{- if and $backup.s3.podIdentity (not ($backup.serviceAccount).name) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-backup
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}-backup}
  annotations: {{ ($backup.serviceAccount).annotations | default dict | toJson }}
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
    {{- if $backup.s3.podIdentity }}
    - ports: [{port: 443}] # The service that exchanges the pod's token for credentials
    {{- end }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
