# docs/operate/kubernetes.md has examples.
#
# While `zones`, `tls.enabled`, `open` or `defaultUser` is null, a release keeps the setting that it has. Rendered manifests
# cannot see that, and must set the first three.

# Objects are named RELEASE-plinth, or RELEASE if that contains "plinth". These replace "plinth" or the whole name.
# Set them only at the first install: a cluster under another name has other volumes.
nameOverride: ""
fullnameOverride: ""

# 1, or 3 and more. Change it with `helm upgrade`, which moves the data first.
replicas: 3

# How long a pod that is told to stop keeps running while the cluster needs it, because another one is down.
stopWaitSeconds: 3600

image:
  repository: plinth
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# A node sizes its caches by the memory limit. A CPU limit delays heartbeats, and so causes recoveries.
resources:
  requests: {cpu: 250m}
  limits: {memory: 2Gi}

# Kubernetes does not let an upgrade change these.
volume:
  size: 20Gi
  storageClass: ""

# The failure that the copies must survive: that of a `pod`, a `host`, or a `topology` zone. A new release has `host`,
# which needs a host for each pod.
zones: null

etcd:
  enabled: true
  port: 2379

service:
  type: ClusterIP
  annotations: {}

# A Secret with the keys `secret` and `admin-token`. By default the chart generates one.
existingSecret: ""

# Without `existingSecret` and `issuerRef`, the chart generates an authority and the certificates.
tls:
  # True in a new release.
  enabled: null
  # A Secret with the keys `ca.crt`, `tls.crt` and `tls.key`.
  existingSecret: ""
  # A cert-manager issuer, such as {kind: ClusterIssuer, name: internal}.
  issuerRef: {}
  # Further names for the certificate of cert-manager or of the chart. The chart also takes addresses.
  dnsNames: []

# True founds a cluster in which anyone who reaches it may read and write all keys. False closes an open one. A new release is closed.
open: null

# Adds the user `default`, who may use all keys. True in a release that is installed or closed without `users`.
defaultUser: null

# Users by name, each with: read, write and watch (a list of prefixes, or true for all keys), administer, existingSecret (with
# the key `token`), the limits requestsPerSecond, bytesPerSecond, storageBytes and watches, and exempt. Default limits are
# `parameters`, such as default_storage_bytes, and `exempt: [storage_bytes]` frees a user from that one.
# A user that is removed here is removed from the cluster. Users that the chart has not created stay.
users: {}
# Confirms that an empty `users` is meant to remove all that it had.
removeAllUsers: false
# Only for rendered manifests, which cannot know whom the chart has created, and must set this if they have `users`.
# True removes all other users, except those from etcd's API. False removes none.
pruneUsers: null

# The cluster's parameters, such as {history_ms: 3600000}. One that is removed here keeps its value.
parameters: {}

# Access to the bucket, for `backup`, `restore` and `standbyOf`.
bucket:
  # An S3-compatible server, or for az:// the account: https://ACCOUNT.blob.core.windows.net.
  endpoint: ""
  region: ""
  # A Secret whose key `credentials` is a credentials file of the AWS CLI, a Google service account's JSON key,
  # or a line that sets AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN.
  credentialsSecret: ""
  # Use the role of `serviceAccountName` or of the host instead.
  instanceCredentials: false
  # A Secret whose key `key` encrypts the backup.
  encryptionSecret: ""

backup:
  # s3://bucket/prefix, gs://bucket/prefix or az://container/prefix starts the continuous backup.
  url: ""
  retention: 7d
  # A new backup needs either this or `bucket.encryptionSecret`.
  noEncryption: false

# The backup that an install on empty volumes restores.
restore:
  url: ""
  # A version or a time, as a string; defaults to the newest state.
  at: ""
  # From `plinth backup list`; needed if several clusters have written to the URL.
  timeline: ""

# The primary's `backup.url`, which a new cluster follows as a standby. A cluster that has data keeps its role.
# While the cluster is a standby, `users` and `backup` are not applied.
standbyOf: ""

# An OTLP receiver for traces, such as http://collector:4318.
otlpEndpoint: ""
# Jaeger's UI as a browser reaches it, for the links to traces.
traceUi: ""

disruptionBudget:
  enabled: true

networkPolicy:
  enabled: false
  # NetworkPolicy peers that may use the APIs; by default, the pods of this namespace.
  clients: [{podSelector: {}}]
  # Peers that may reach the ports that Prometheus scrapes.
  monitors: []

# A PodMonitor for the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # A Secret with Prometheus' client certificate, in `tls.crt` and `tls.key`. Required with `tls.existingSecret`.
  tlsSecret: ""

# Used only for a name in the certificate.
clusterDomain: cluster.local
serviceAccountName: ""
priorityClassName: ""
nodeSelector: {}
tolerations: []
# A `podAntiAffinity` here replaces that of `zones`.
affinity: {}
podLabels: {}
podAnnotations: {}
# Omits runAsUser, runAsGroup and fsGroup from `podSecurityContext`, because OpenShift assigns the ids.
openshift: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# The Jobs that configure the cluster, and the pod of `helm test`.
hooks:
  resources:
    requests: {cpu: 50m}
    limits: {memory: 128Mi}
  labels: {}
  annotations: {}
  podLabels: {}
  podAnnotations: {}

# Additions to `plinth node` and its container.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
