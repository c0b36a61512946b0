# Values have the names that Bitnami's etcd chart gives them. docs/operating/helm.md lists the differences.
# Labels, annotations, names of secrets, and lists that become part of a pod may contain templates.

global:
  imageRegistry: ""
  imagePullSecrets: []
  defaultStorageClass: ""
  compatibility:
    openshift:
      # Leaves user and group IDs to OpenShift: auto, force or disabled.
      adaptSecurityContext: auto

nameOverride: ""
fullnameOverride: ""
namespaceOverride: ""
clusterDomain: cluster.local
commonLabels: {}
commonAnnotations: {}
# Further objects to install.
extraDeploy: []

image:
  # A published chart names the image that was published with it.
  registry: ""
  repository: quorate
  # Default: the version of the chart.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Storage nodes. Up to five vote. 0 stops them, and keeps their volumes.
replicaCount: 3
logLevel: info
# Discards the oldest history before the store fills up, but never the last day. A retention below replaces this.
compactWhenFull: true
# periodic or revision, and how much history to keep.
autoCompactionMode: ""
autoCompactionRetention: ""
initialClusterToken: ""
# Every flag of `quorate node` has a variable, QUORATE_…, and those of etcd also have ETCD_….
extraEnvVars: []
extraEnvVarsCM: ""
extraEnvVarsSecret: ""

auth:
  rbac:
    # Creates the user root, and enables authentication.
    create: true
    # With false, the chart refuses to install a store without authentication.
    allowNoneAuthentication: true
    # Default: random.
    rootPassword: ""
    # Has root's password, and balancer-password and webapp-password if these parts are enabled.
    existingSecret: ""
    # Default: etcd-root-password.
    existingSecretPasswordKey: ""
  token:
    # With false, the chart sets nothing about tokens.
    enabled: true
    # simple or jwt. Both kinds are valid on every node.
    type: simple
    ttl: 10m
    signMethod: RS256
    privateKey:
      # Default: a new RSA key.
      existingSecret: ""
      filename: jwt-token.pem
  # TLS between clients and nodes or balancers. The file names are keys of the secret.
  client:
    secureTransport: false
    # Self-signed certificates instead of a secret.
    useAutoTLS: false
    existingSecret: ""
    certFilename: cert.pem
    certKeyFilename: key.pem
    # Clients must present a certificate. As in etcd, naming the CA has the same effect.
    enableAuthentication: false
    # Default: ca.crt.
    caFilename: ""
    # The revocation lists that nodes and balancers apply to their clients.
    crlFilename: ""
    # The CA with which balancers, web apps and backups verify the nodes. Default: caFilename.
    serverCaFilename: ""
    # The certificate that they present, which must have no common name. Without balancers, the default is the nodes' own.
    clientCertFilename: ""
    clientKeyFilename: ""
  # TLS between nodes. With a secret, they always verify each other.
  peer:
    secureTransport: false
    useAutoTLS: false
    existingSecret: ""
    certFilename: cert.pem
    certKeyFilename: key.pem
    enableAuthentication: false
    # Default: ca.crt.
    caFilename: ""
    # The revocation lists that nodes apply to each other.
    crlFilename: ""

persistence:
  enabled: true
  # "-" means no class.
  storageClass: ""
  size: 8Gi
  accessModes: [ReadWriteOnce]
  annotations: {}
  labels: {}
  selector: {}
persistentVolumeClaimRetentionPolicy:
  enabled: false
  whenScaled: Retain
  whenDeleted: Retain

# Scheduled backups, to a volume that outlasts the release.
disasterRecovery:
  enabled: false
  cronjob:
    schedule: "0 * * * *"
    # How many backups to keep, and how many finished jobs.
    snapshotHistoryLimit: 24
    historyLimit: 1
    snapshotsDir: /snapshots
    resources: {}
    podAnnotations: {}
    podLabels: {}
    nodeSelector: {}
    tolerations: []
    serviceAccountName: ""
    # Changes to those of the nodes.
    podSecurityContext: {}
    containerSecurityContext: {}
  pvc:
    existingClaim: ""
    size: 20Gi
    storageClassName: ""
    accessModes: [ReadWriteOnce]
    subPath: ""

# Only `helm install` creates or restores a cluster. Afterwards, nodes with empty volumes can only join it.
bootstrap:
  # With Argo CD or `helm template`, every rendering counts as an installation: turn this off once the cluster runs.
  enabled: true

# Starts a new cluster from a backup of Quorate or etcd. All nodes mount the claim.
startFromSnapshot:
  enabled: false
  existingClaim: ""
  snapshotFilename: ""

# Starts a new cluster from an archive. The restore gets the nodes' extraEnvVars… and extraVolumeMounts, for credentials and keys.
startFromArchive:
  enabled: false
  url: ""
  # A revision, or a time with its zone. `quorate archive list URL` shows what there is.
  to: ""
  # The number of the timeline, if the restore asks for one. 0 lets it choose.
  timeline: 0
  # Every restore skips the revisions that clients may have seen. Any number but 0 here also compacts the history.
  bumpRevision: 0

containerPorts:
  client: 2379
  peer: 2380
  # Probes and metrics, without TLS.
  metrics: 2381

service:
  enabled: true
  type: ClusterIP
  ports: {client: 2379}
  nodePorts: {client: ""}
  clientPortNameOverride: ""
  clusterIP: ""
  externalIPs: []
  externalTrafficPolicy: Cluster
  loadBalancerClass: ""
  loadBalancerIP: ""
  loadBalancerSourceRanges: []
  sessionAffinity: None
  sessionAffinityConfig: {}
  extraPorts: []
  annotations: {}
  headless:
    annotations: {}

# Only nodes may connect to the peer port.
networkPolicy:
  enabled: true
  # With false, nodes and balancers admit only the release's pods, those with the label FULLNAME-client=true, and these.
  allowExternal: true
  ingressNSMatchLabels: {}
  ingressNSPodMatchLabels: {}
  extraIngress: []
  # With false, nodes connect only to each other, to DNS, and to these.
  allowExternalEgress: true
  extraEgress: []

# Default: one node at a time.
pdb:
  create: true
  minAvailable: ""
  maxUnavailable: ""

metrics:
  # Annotates the pods of nodes and balancers for Prometheus.
  enabled: false
  podAnnotations: {}
  # For the Prometheus Operator.
  podMonitor:
    enabled: false
    namespace: ""
    interval: 30s
    scrapeTimeout: 10s
    additionalLabels: {}
    relabelings: []
  # The alerts of deploy/observe, one for the backup job, and these rules.
  prometheusRule:
    enabled: false
    namespace: ""
    additionalLabels: {}
    rules: []
  # A config map with the dashboard of deploy/observe, for Grafana's sidecar.
  dashboard:
    enabled: false
    namespace: ""
    labels: {grafana_dashboard: "1"}

# The pods of the nodes.
# Default: requests of 250m and 512Mi, and a limit of 2Gi.
resources: {}
# "": the first three nodes get different machines, and further ones are spread. soft: all are spread if possible.
# hard: every node needs a machine of its own.
podAntiAffinityPreset: ""
nodeAffinityPreset: {type: "", key: "", values: []}
# Each kind of affinity replaces its preset.
affinity: {}
# Replace the rules for the first three nodes, and for zones.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
schedulerName: ""
runtimeClassName: ""
hostAliases: []
shareProcessNamespace: false
terminationGracePeriodSeconds: ""
podAnnotations: {}
podLabels: {}
updateStrategy: {type: RollingUpdate}
lifecycleHooks: {}
initContainers: []
sidecars: []
extraVolumes: []
extraVolumeMounts: []
extraVolumeClaimTemplates: []
livenessProbe: {enabled: true, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 6}
readinessProbe: {enabled: true, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 2}
startupProbe: {enabled: false, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 120}
customLivenessProbe: {}
customReadinessProbe: {}
customStartupProbe: {}

# All pods.
automountServiceAccountToken: false
serviceAccount:
  create: true
  name: ""
  automountServiceAccountToken: false
  annotations: {}
  labels: {}
podSecurityContext:
  enabled: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
containerSecurityContext:
  enabled: true
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}

# Balancers in front of the nodes (port 2379) and the web apps (port 8080), as the service FULLNAME-balancer.
balancer:
  enabled: false
  replicaCount: 2
  autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, targetCPU: 70}
  service: {type: ClusterIP, annotations: {}, loadBalancerSourceRanges: []}
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {memory: 512Mi}
  extraEnvVars: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}

# The web app, which registers names. Needs the balancers.
webapp:
  enabled: false
  replicaCount: 2
  autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, targetCPU: 70}
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}
  extraEnvVars: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
