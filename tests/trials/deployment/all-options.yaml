# Every value of the chart, for the lint.
nameOverride: keys
fullnameOverride: shop-keys
replicas: 5
stopWaitSeconds: 2592000
image: {repository: registry.example.com/plinth, tag: "1", pullPolicy: Always, pullSecrets: [{name: registry}]}
resources: {requests: {cpu: 2}, limits: {memory: 8Gi}}
volume: {size: 1Ti, storageClass: fast}
zones: topology
etcd: {port: 12379}
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
existingSecret: own-secret
tls: {enabled: true, issuerRef: {kind: ClusterIssuer, name: internal}, dnsNames: ["*.example.com"]}
open: false
defaultUser: true
users:
  anonymous: {}
  billing: {read: true, write: [invoices/], watch: [invoices/], requestsPerSecond: 500, storageBytes: 10000000000}
  shop: {write: [carts/], bytesPerSecond: 20000000, watches: 5432, exempt: [storage_bytes]}
  root: {administer: true, existingSecret: own-token}
removeAllUsers: false
pruneUsers: false
parameters: {history_bytes: 4294967296, default_storage_bytes: 2000000001}
bucket: {endpoint: "https://{bucket}.s3.example.com", region: north, credentialsSecret: own-s3, encryptionSecret: own-key}
backup: {url: s3://bucket/new, retention: 30d, noEncryption: false}
restore: {url: s3://bucket/old, at: 2026-12-25 09:30Z, timeline: "0123"}
# It excludes `restore`, so standby.py has its values.
standbyOf: ""
otlpEndpoint: http://collector:4318
traceUi: https://jaeger.example.com
disruptionBudget: {enabled: false}
networkPolicy: {enabled: true, clients: [{podSelector: {matchLabels: {app: billing}}}], monitors: [{namespaceSelector: {}}]}
podMonitor: {enabled: true, interval: 1m, labels: {release: prometheus}, tlsSecret: own-client}
clusterDomain: example.internal
serviceAccountName: database
priorityClassName: critical
nodeSelector: {disk: nvme}
tolerations: [{key: database, operator: Exists}]
affinity:
  podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: example.com/rack, labelSelector: {}}]}
podLabels: {tier: persistence}
podAnnotations: {example.com/team: storage}
# It overrides `runAsUser`, so openshift.py sets it.
openshift: false
podSecurityContext: {runAsUser: 1000660000}
hooks:
  resources: {requests: {cpu: 75m}, limits: {memory: 192Mi}}
  labels: {example.com/task: setup}
  annotations: {argocd.argoproj.io/sync-wave: "-7"}
  podLabels: {example.com/mesh: outside}
  podAnnotations: {example.com/proxy: absent}
extraArgs: [--log-format=json]
extraEnv: [{name: AWS_CA_BUNDLE, value: /authorities/s3.pem}]
extraVolumes: [{name: authorities, configMap: {name: authorities}}]
extraVolumeMounts: [{name: authorities, mountPath: /authorities}]
