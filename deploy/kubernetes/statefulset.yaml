# Generated from ../chart by scripts/manifests.py. In your own copy, you can edit this file.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ostraka
  labels: {app.kubernetes.io/name: ostraka}
spec:
  serviceName: ostraka
  # Raise this number to add nodes. Before you lower it, remove the nodes from the cluster: see "Remove pods" in ../README.md.
  replicas: 3
  # If the number is lowered by mistake, the volumes remain, and raising it again restores the nodes.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  # A pod is not ready without a quorum, so OrderedReady would wait forever for the first pod.
  podManagementPolicy: Parallel
  # With Parallel, RollingUpdate can delete a pod while another is down, and it ignores the PodDisruptionBudget. That loses the quorum.
  # After a change of the pod template, run update.py to replace the pods.
  updateStrategy:
    type: OnDelete
    rollingUpdate: null # Clears the default of an existing StatefulSet, which OnDelete does not allow.
  selector: {matchLabels: {app.kubernetes.io/name: ostraka}}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ostraka
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 90 # Time to transfer leaderships and to finish sending snapshots.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: ostraka}}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app.kubernetes.io/name: ostraka}}
      containers:
        - name: ostraka
          image: ostraka
          args: [serve]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: OSTRAKA_NODE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: OSTRAKA_CLUSTER, value: $(NAMESPACE)}
            - {name: OSTRAKA_ADVERTISE_CLIENT, value: $(OSTRAKA_NODE).ostraka.$(NAMESPACE).svc:7401}
            - {name: OSTRAKA_ADVERTISE_REPLICA, value: $(OSTRAKA_NODE).ostraka.$(NAMESPACE).svc:7501}
            - {name: OSTRAKA_ADVERTISE_HTTP, value: $(OSTRAKA_NODE).ostraka.$(NAMESPACE).svc:9401}
            # The replicas of each shard are spread over zones. Kubernetes 1.35 and later copy this label from the worker node.
            # Without the label, the node has no zone.
            - {name: OSTRAKA_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            # A pod with an empty volume is admitted automatically. It replaces the former node of the same name, if there is one.
            - {name: OSTRAKA_PLACEMENT_ADMIT, value: auto}
            # Only a certificate for the names of the headless Service counts as a node, even if the issuer signs others.
            - {name: OSTRAKA_TLS_NODE_NAMES, value: "*.ostraka.$(NAMESPACE).svc"}
            # Pods with empty volumes look for the cluster among all pods, including those that were added later.
            - {name: OSTRAKA_JOIN, value: ostraka.$(NAMESPACE).svc:7501}
            # The pods of which `ostraka init` forms the cluster. Do not list further pods here.
            - name: OSTRAKA_MEMBERS
              value: >-
                ostraka-0=ostraka-0.ostraka.$(NAMESPACE).svc:7501/ostraka-0.ostraka.$(NAMESPACE).svc:7401,
                ostraka-1=ostraka-1.ostraka.$(NAMESPACE).svc:7501/ostraka-1.ostraka.$(NAMESPACE).svc:7401,
                ostraka-2=ostraka-2.ostraka.$(NAMESPACE).svc:7501/ostraka-2.ostraka.$(NAMESPACE).svc:7401
            # The node accepts this token as an admin while the Secret ostraka-admin-token exists. See "Use an emergency token" in ../README.md.
            - {name: OSTRAKA_ACCESS_ADMIN_TOKEN_FILE, value: /etc/ostraka/certs/admin.token}
            # The identity of `ostraka` commands that run in this pod, including those of update.py. The node does not use it.
            - {name: OSTRAKA_CERT, value: /etc/ostraka/certs/admin.crt}
            - {name: OSTRAKA_KEY, value: /etc/ostraka/certs/admin.key}
          ports:
            - {name: client, containerPort: 7401}
            - {name: replica, containerPort: 7501}
            - {name: http, containerPort: 9401}
          # A pod that is joining or replacing its former volume is alive but not ready. It is not restarted, however long the copy takes, and it
          # reaches the other pods through the headless Service, which includes pods that are not ready.
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          # A starting node does not respond while it reads its log. This probe must not use /readyz, which fails until `ostraka init`
          # and without a quorum.
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 360
          livenessProbe: # Lenient, so that only a hung process is restarted. A restart causes elections.
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # A node derives its limits on clients from its memory limit. Avoid a CPU limit, because a throttled node loses its leaderships.
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ostraka}
            - {name: certs, mountPath: /etc/ostraka/certs, readOnly: true}
            - {name: tmp, mountPath: /tmp} # SQLite's temporary files
      volumes:
        - name: tmp
          emptyDir: {}
        - name: certs
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: ostraka-node}
              - secret: {name: ostraka-client-ca, items: [{key: tls.crt, path: client-ca.crt}]} # Excludes the CA's private key.
              - secret: {name: ostraka-admin, items: [{key: tls.crt, path: admin.crt}, {key: tls.key, path: admin.key}]}
              - secret: {name: ostraka-admin-token, optional: true}
  volumeClaimTemplates:
    # The API server adds apiVersion and kind. Without them here, Argo CD can report a permanent difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
# Limits evictions, which node drains and update.py use, to one pod at a time. This holds for any number of pods,
# because any two of them may be a majority of the voters of some shard.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: ostraka, labels: {app.kubernetes.io/name: ostraka}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: ostraka}}
