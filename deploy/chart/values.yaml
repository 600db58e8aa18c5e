# The settings of the chart. "Kubernetes" in deploy/README.md explains the tasks, and values.schema.json checks the values.

image:
  # Required. There is no published image, so build deploy/container/Dockerfile and push it to your registry.
  repository: ""
  # The default is the version of the chart.
  tag: ""
  pullPolicy: ""
  # The names of Secrets with the credentials of the registry.
  pullSecrets: []

# The number of nodes: 1, or 3 to 40. Before you lower it, remove the nodes from the cluster.
replicas: 3

# Further settings of the nodes, by their names in docs/reference/configuration.md, such as `history.age_ms: 6h`.
settings: {}

# The volume of each node. Kubernetes cannot change these values in an existing StatefulSet: see "Enlarge a volume".
storage:
  size: 20Gi
  # Empty selects the default storage class.
  className: ""

# The resources of each node. A node derives its limits on clients from the memory limit: about 13,000 for 2Gi.
# There is no CPU limit, because a throttled node loses its leaderships.
resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 2Gi}

# How strictly the nodes are kept apart: `required` leaves a pod pending if that is impossible, and `preferred` does not.
spread:
  hosts: required
  zones: preferred

# The zones in which the shards should have their leaders, the most preferred one first, such as [eu-1a, eu-1b].
# [] clears the preference, and null leaves it as it is.
preferLeaders: null

tls:
  # builtin: a Job creates the CAs and the certificates, and a CronJob renews the certificates.
  # cert-manager: cert-manager does both. It must be installed.
  # existing: you create the Secrets.
  source: builtin
  # With cert-manager, an existing issuer for the nodes' certificate, such as {name: company-ca, kind: ClusterIssuer}.
  issuerRef: {}
  # Further DNS names in the nodes' certificate.
  extraNames: []

# The nodes do not depend on this. It only adds the fully qualified name of the client Service to their certificate.
clusterDomain: cluster.local

access:
  # "on", "audit" or "off". In YAML, "on" and "off" need the quotes.
  mode: "on"
  # The applications. Each gets a user, and a certificate in the Secret NAME-USER. The users admin and backup always exist.
  # The permissions read, write and lock need a prefix, where "" selects all keys. monitor, backup and admin take none.
  users:
    - name: client
      grants:
        - {permissions: [read, write, lock], prefix: ""}

etcd:
  # Opens the ports 2379 and 2381, and enables etcd's API. Setting this to false again only closes the ports.
  enabled: false
  # The prefix under which etcd's keys are stored. It cannot be changed later.
  prefix: etcd/

backup:
  enabled: true
  # In UTC. The alert OstrakaBackupOld assumes one backup a day.
  schedule: "0 3 * * *"
  suspend: false
  # Runs the pod in which you list, copy and restore backups. Use this if a GitOps tool would revert `kubectl scale`.
  shell: false
  # The number of scheduled backups on the volume. Retries and manual runs do not displace them.
  keep: 7
  # Choose storage that does not fail together with the nodes' volumes. It needs space for two more backups than it keeps,
  # and for those that you take by hand.
  storage:
    size: 50Gi
    className: ""
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 512Mi}
  # Further variables of the backup pods, as in a container. Every flag of rclone has one, such as RCLONE_BWLIMIT.
  env: []
  # The service account for s3.podIdentity. Name an existing one, or the chart creates NAME-backup with these annotations.
  serviceAccount:
    name: ""
    annotations: {}
  s3:
    # If this is set, every backup is also uploaded to the bucket, which must exist.
    bucket: ""
    # The directory in the bucket. The default is NAMESPACE/NAME.
    path: ""
    # The URL of the service. Empty selects Amazon S3.
    endpoint: ""
    region: ""
    # rclone's name for the service, such as Ceph or Minio. The default is Other, or AWS if there is no endpoint.
    provider: ""
    # A bucket needs either this or podIdentity: a Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    credentialsSecret: ""
    # Uses the credentials that your cloud gives to the pod's service account.
    podIdentity: false
    # Any settings of rclone's S3 backend. A bucket with a KMS key needs `server_side_encryption: aws:kms` and `sse_kms_key_id`.
    options: {}
    # A Secret with the key ca.crt, if a private CA has issued the certificate of the endpoint.
    caSecret: ""
    # The number of backups in the bucket, or `all` to leave retention to the bucket.
    keep: 30

monitoring:
  # The namespace from which the NetworkPolicy admits Prometheus.
  namespace: monitoring
  # Creates a PodMonitor for the Prometheus Operator.
  podMonitor: false
  # The user in access.users whose certificate the PodMonitor presents. Without one, the metrics hide the names of queues and quotas.
  user: ""
  # Creates a PrometheusRule with the alerts. The rules cover every cluster that a Prometheus scrapes, so set this in one release only.
  rules: false
  # The labels by which your Prometheus selects these two objects.
  labels: {}

networkPolicy:
  enabled: true
  # The egress rules by which the backup pods reach S3. The default allows the port of the endpoint on every address.
  s3Egress: []

setup:
  # Runs a Job after each installation and upgrade. It forms the cluster once, replaces outdated pods one at a time,
  # and applies `access` and `etcd`. Without the Job, you do all that by hand, as with the plain manifests.
  enabled: true
  # With false, the Job never forms an empty cluster, and waits until `ostraka restore` has formed one from a backup.
  init: true
  # How long the Job waits for one step, such as the restart of a pod.
  timeoutSeconds: 600

# These apply to all pods.
podLabels: {}
podAnnotations: {}
# These extend or override them for the Jobs and the backup shell, for example to turn off a sidecar that never exits.
jobPodLabels: {}
jobPodAnnotations: {}

# This applies to the pods of the nodes.
priorityClassName: ""

# These apply to all pods. If your platform assigns the IDs, as OpenShift does, set the three IDs to null.
nodeSelector: {}
tolerations: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
