# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.
# Daily backups on the volume of backup-volume.yaml. See "Backups in Kubernetes" in ../README.md.
# The pods do not have the label of the nodes, so the Services and the disruption budget do not count them.
apiVersion: batch/v1
kind: CronJob
metadata: {name: ostraka-backup, labels: {app.kubernetes.io/name: ostraka-backup}}
spec:
  schedule: "0 3 * * *" # The alert OstrakaBackupOld assumes one backup a day.
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid # This does not cover a Job that is started by hand, so the script also takes a lock.
  jobTemplate:
    spec:
      backoffLimit: 3
      podFailurePolicy: # Exit code 7 means that only the deletion of old backups has failed. Retries would fill the volume.
        rules: [{action: FailJob, onExitCodes: {containerName: backup, operator: In, values: [7]}}]
      activeDeadlineSeconds: 21600 # A run that hangs would prevent all later ones.
      template:
        metadata:
          labels:
            app.kubernetes.io/component: job
            app.kubernetes.io/name: ostraka-backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: ostraka
              command: [/opt/ostraka/backup.sh, /backups, "7"] # The last argument is the number of backups to keep.
              env:
                - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - name: OSTRAKA_ENDPOINTS
                  value: ostraka-0.ostraka.$(NAMESPACE).svc:7401,ostraka-1.ostraka.$(NAMESPACE).svc:7401,ostraka-2.ostraka.$(NAMESPACE).svc:7401
                - {"name":"OSTRAKA_TIMEOUT","value":"60"}
              resources:
                limits:
                  memory: 512Mi
                requests:
                  cpu: 250m
                  memory: 256Mi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: certs, mountPath: /etc/ostraka/certs, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: ostraka-backups}
            - name: tmp
              emptyDir: {}
            - name: certs
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: ostraka-backup, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
                  - secret: {name: ostraka-node, items: [{key: ca.crt, path: ca.crt}]} # Excludes the nodes' private key.
---
# A pod with the volume of the CronJob. Scale it to 1 to list, copy or restore backups with `kubectl exec`.
# It has the admin's certificate, because the user of the CronJob may not restore.
apiVersion: apps/v1
kind: Deployment
metadata: {name: ostraka-backup-shell, labels: {app.kubernetes.io/name: ostraka-backup}}
spec:
  replicas: 0 # While the pod runs, a Job on another worker node cannot mount the volume.
  strategy: {type: Recreate}
  selector: {matchLabels: {app.kubernetes.io/name: ostraka-backup, app.kubernetes.io/component: shell}}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: shell
        app.kubernetes.io/name: ostraka-backup
    spec:
      terminationGracePeriodSeconds: 1
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: backup
          image: ostraka
          command: [sleep, infinity]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: OSTRAKA_ENDPOINTS
              value: ostraka-0.ostraka.$(NAMESPACE).svc:7401,ostraka-1.ostraka.$(NAMESPACE).svc:7401,ostraka-2.ostraka.$(NAMESPACE).svc:7401
            - {"name":"OSTRAKA_TIMEOUT","value":"60"}
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: certs, mountPath: /etc/ostraka/certs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: ostraka-backups}
        - name: tmp
          emptyDir: {}
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: ostraka-admin, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              - secret: {name: ostraka-node, items: [{key: ca.crt, path: ca.crt}]} # Excludes the nodes' private key.
---
# These pods can read all data. They accept no connections, and connect only to the nodes and to DNS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: ostraka-backup, labels: {app.kubernetes.io/name: ostraka-backup}}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: ostraka-backup}}
  policyTypes: [Ingress, Egress]
  egress:
    - ports: [{port: 7401}]
      to: [{podSelector: {matchLabels: {app.kubernetes.io/name: ostraka}}}]
    - ports: [{port: 53, protocol: UDP}, {port: 53, protocol: TCP}]
