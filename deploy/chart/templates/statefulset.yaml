{{- $name := include "ostraka.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- if .Values.setup.enabled }}
  annotations: {ostraka/run: {{ include "ostraka.run" . | quote }}} # Only the setup Job with this suffix may replace pods.
  {{- end }}
spec:
  serviceName: {{ $name }}
  # Raise this number to add nodes. Before you lower it, remove the nodes from the cluster: see "Remove pods" in ../README.md.
  replicas: {{ .Values.replicas }}
  # If the number is lowered by mistake, the volumes remain, and raising it again restores the nodes.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  # A pod is not ready without a quorum, so OrderedReady would wait forever for the first pod.
  podManagementPolicy: Parallel
  # With Parallel, RollingUpdate can delete a pod while another is down, and it ignores the PodDisruptionBudget. That loses the quorum.
  # After a change of the pod template, {{ ternary "the setup Job replaces" "run update.py to replace" .Values.setup.enabled }} the pods.
  updateStrategy:
    type: OnDelete
    rollingUpdate: null # Clears the default of an existing StatefulSet, which OnDelete does not allow.
  selector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $name }}
        {{- with omit .Values.podLabels "app.kubernetes.io/name" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 90 # Time to transfer leaderships and to finish sending snapshots.
      {{- include "ostraka.pod" . | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.hosts "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.spread.zones "required") }}
          labelSelector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
      containers:
        - name: ostraka
          {{- include "ostraka.image" . | nindent 10 }}
          args: [serve]
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: OSTRAKA_NODE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: OSTRAKA_CLUSTER, value: {{ ternary "$(NAMESPACE)" $name (eq $name "ostraka") }}}
            - {name: OSTRAKA_ADVERTISE_CLIENT, value: $(OSTRAKA_NODE).{{ $name }}.$(NAMESPACE).svc:7401}
            - {name: OSTRAKA_ADVERTISE_REPLICA, value: $(OSTRAKA_NODE).{{ $name }}.$(NAMESPACE).svc:7501}
            - {name: OSTRAKA_ADVERTISE_HTTP, value: $(OSTRAKA_NODE).{{ $name }}.$(NAMESPACE).svc:9401}
            # The replicas of each shard are spread over zones. Kubernetes 1.35 and later copy this label from the worker node.
            # Without the label, the node has no zone.
            - {name: OSTRAKA_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            # A pod with an empty volume is admitted automatically. It replaces the former node of the same name, if there is one.
            - {name: OSTRAKA_PLACEMENT_ADMIT, value: auto}
            # Only a certificate for the names of the headless Service counts as a node, even if the issuer signs others.
            - {name: OSTRAKA_TLS_NODE_NAMES, value: "*.{{ $name }}.$(NAMESPACE).svc"}
            # Pods with empty volumes look for the cluster among all pods, including those that were added later.
            - {name: OSTRAKA_JOIN, value: {{ $name }}.$(NAMESPACE).svc:7501}
            # The pods of which `ostraka init` forms the cluster. Do not list further pods here.
            - name: OSTRAKA_MEMBERS
              value: >-
                {{- $founders := min 3 .Values.replicas | int }}
                {{- range $number := until $founders }}
                {{- $host := printf "%s-%d.%s.$(NAMESPACE).svc" $name $number $name }}
                {{ $name }}-{{ $number }}={{ $host }}:7501/{{ $host }}:7401{{ if lt (add1 $number) $founders }},{{ end }}
                {{- end }}
            # The node accepts this token as an admin while the Secret {{ $name }}-admin-token exists. See "Use an emergency token" in ../README.md.
            - {name: OSTRAKA_ACCESS_ADMIN_TOKEN_FILE, value: /etc/ostraka/certs/admin.token}
            # The identity of `ostraka` commands that run in this pod, including those of update.py. The node does not use it.
            - {name: OSTRAKA_CERT, value: /etc/ostraka/certs/admin.crt}
            - {name: OSTRAKA_KEY, value: /etc/ostraka/certs/admin.key}
            {{- if .Values.etcd.enabled }}
            - {name: OSTRAKA_LISTEN_ETCD, value: "0.0.0.0:2379"}
            - {name: OSTRAKA_ADVERTISE_ETCD, value: "$(OSTRAKA_NODE).{{ $name }}.$(NAMESPACE).svc:2379"}
            - {name: OSTRAKA_LISTEN_ETCD_HTTP, value: "0.0.0.0:2381"}
            - {name: OSTRAKA_ADVERTISE_ETCD_HTTP, value: "$(OSTRAKA_NODE).{{ $name }}.$(NAMESPACE).svc:2381"}
            {{- end }}
            {{- range $setting, $value := .Values.settings }}
            {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
            {{- /* Without toJson, a large number would be written with an exponent. */}}
            - {name: OSTRAKA_{{ $setting | replace "." "_" | upper }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}}
            {{- end }}
          ports:
            - {name: client, containerPort: 7401}
            - {name: replica, containerPort: 7501}
            - {name: http, containerPort: 9401}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            - {name: etcd-http, containerPort: 2381}
            {{- end }}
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
            {{- toYaml .Values.resources | nindent 12 }}
          {{- include "ostraka.containerSecurity" . | nindent 10 }}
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
              - secret: {name: {{ $name }}-node}
              - secret: {name: {{ $name }}-client-ca, items: [{key: tls.crt, path: client-ca.crt}]} # Excludes the CA's private key.
              - secret: {name: {{ $name }}-admin, items: [{key: tls.crt, path: admin.crt}, {key: tls.key, path: admin.key}]}
              - secret: {name: {{ $name }}-admin-token, optional: true}
  volumeClaimTemplates:
    # The API server adds apiVersion and kind. Without them here, Argo CD can report a permanent difference.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
# Limits evictions, which node drains and update.py use, to one pod at a time. This holds for any number of pods,
# because any two of them may be a majority of the voters of some shard.
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "ostraka.metadata" (list $ "" "") }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: {{ $name }}}}
