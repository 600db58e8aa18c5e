{{- /* Rejects values that would do harm, before Helm changes anything. This file creates no object. */ -}}
{{- $name := include "ostraka.name" . -}}
{{- $kubectl := printf "kubectl --namespace %s" .Release.Namespace -}}

{{- if not .Values.image.repository -}}
{{- fail "image.repository is required: build deploy/container/Dockerfile, push the image to your registry, and set its name without the tag" -}}
{{- end -}}

{{- if and .Values.backup.s3.bucket (not .Values.backup.s3.credentialsSecret) (not .Values.backup.s3.podIdentity) -}}
{{- fail "backup.s3.bucket needs backup.s3.credentialsSecret: set the name of a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set backup.s3.podIdentity" -}}
{{- end -}}
{{- if and .Values.backup.s3.credentialsSecret .Values.backup.s3.podIdentity -}}
{{- fail "backup.s3.podIdentity replaces backup.s3.credentialsSecret: set only one of them" -}}
{{- end -}}

{{- if and .Values.tls.issuerRef (ne .Values.tls.source "cert-manager") -}}
{{- fail "tls.issuerRef needs cert-manager: set tls.source to cert-manager" -}}
{{- end -}}

{{- if and .Values.preferLeaders (not .Values.setup.enabled) -}}
{{- fail "preferLeaders needs the setup Job: set setup.enabled, or run `ostraka placement --prefer-leaders` yourself" -}}
{{- end -}}

{{- $clients := include "ostraka.clients" . | fromJsonArray -}}
{{- range .Values.access.users -}}
{{- if has .name (list "admin" "admin-token" "backup" "ca" "client-ca" "node") -}}
{{- fail (printf "access.users: the chart itself uses the Secret %s-%s, so give the user %s another name" $name .name .name) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.monitoring.user (not (has .Values.monitoring.user (without $clients "admin" "backup"))) -}}
{{- fail (printf "monitoring.user: %s is not in access.users: name one of those users" .Values.monitoring.user) -}}
{{- end -}}
{{- if ne (len $clients) (len (uniq $clients)) -}}
{{- fail "access.users: a name appears twice; list all grants of a user in one entry" -}}
{{- end -}}

{{- /* Another image may have other settings. The setup Job checks the names and the values with the image itself. */ -}}
{{- $hasOwnImage := has .Values.image.tag (list "" .Chart.AppVersion) -}}
{{- $known := .Files.Get "files/settings.yaml" | fromYamlArray -}}
{{- range $setting, $_ := .Values.settings -}}
{{- if regexMatch "^(cluster|node|members|join|data_dir|require_tls|(listen|advertise)_.*|tls[._].*|placement[._]admit|access[._]admin_token_file|zone)$" $setting -}}
{{- fail (printf "settings: the chart sets %s itself, so remove it from the values" $setting) -}}
{{- end -}}
{{- if and $hasOwnImage (not (has (replace "." "_" $setting) $known)) -}}
{{- fail (printf "settings: a node has no setting %s; `ostraka docs configuration` lists the names" $setting) -}}
{{- end -}}
{{- end -}}

{{- /* The remaining checks compare with the cluster. `helm template` cannot, and produces the same objects without them. */ -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}

{{- range $number := untilStep (int $.Values.replicas) (int .spec.replicas) 1 -}}
{{- $pod := printf "%s-%d" $name $number -}}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $.Release.Namespace $pod) -}}
{{- if and (eq .type "Ready") (eq .status "True") -}}
{{- fail (printf "replicas=%d would stop %s, which is still a node of the cluster, and shards could lose their quorum: first run `%s exec %s-0 -- ostraka node remove %s`, and wait until that pod is no longer ready" (int $.Values.replicas) $pod $kubectl $name $pod) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- $claim := (first .spec.volumeClaimTemplates).spec -}}
{{- $size := $claim.resources.requests.storage -}}
{{- $mebibytes := list -}}
{{- range list $size $.Values.storage.size -}}
{{- $mebibytes = append $mebibytes (mul (regexFind "^[0-9]+" . | atoi) (get (dict "Mi" 1 "Gi" 1024 "Ti" 1048576) (regexFind "[A-Za-z]*$" .) | default 0)) -}}
{{- end -}}
{{- if or (ne (first $mebibytes) (last $mebibytes)) (ne ($claim.storageClassName | default "") $.Values.storage.className) -}}
{{- fail (printf "Kubernetes cannot change the storage of the StatefulSet %s, which has the size %s and the class %q: keep these values, or follow \"Enlarge a volume\" in deploy/README.md" $name $size ($claim.storageClassName | default "")) -}}
{{- end -}}

{{- end -}}
