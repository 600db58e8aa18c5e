# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.
# The volume of the backups, which outlives the cluster.
# kustomization.yaml does not list this file, because `kubectl delete --kustomize` would then delete the backups.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: ostraka-backups
  labels: {app.kubernetes.io/name: ostraka-backup}
  annotations: # These keep Helm, Argo CD and Flux from deleting the backups.
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  # Set storageClassName to storage that does not fail together with the nodes' volumes.
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 50Gi}} # The volume holds the retained backups and the one that is being written.
