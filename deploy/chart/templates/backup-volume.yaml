{{- $name := include "ostraka.name" . -}}
{{- $backup := .Values.backup -}}
{{- if $backup.enabled -}}
# The volume of the backups, which outlives the cluster.
# kustomization.yaml does not list this file, because `kubectl delete --kustomize` would then delete the backups.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backups
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}-backup}
  annotations: # These keep Helm, Argo CD and Flux from deleting the backups.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  # Set storageClassName to storage that does not fail together with the nodes' volumes.
  {{- with $backup.storage.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ $backup.storage.size }}}} # The volume holds the retained backups and the one that is being written.
{{- end }}
