# The chart's guide is deploy/helm/README.md.

# A parent chart's global values replace these.
global:
  # -- The registry for an image.repository that names none, or "localhost".
  imageRegistry: ""
  # -- Used in addition to imagePullSecrets.
  imagePullSecrets: []
  # -- The class of volumes whose persistence.storageClass is empty. The first one that is set applies.
  storageClass: ""
  defaultStorageClass: ""
  compatibility:
    openshift:
      # -- "force" omits runAsUser, runAsGroup and fsGroup, so that OpenShift assigns them. "auto" detects OpenShift.
      adaptSecurityContext: disabled
# -- Selects the default StorageClass despite a global one. See deploy/helm/README.md#use-as-a-subchart.
ignoreGlobalStorageClass: false

# -- Added to every object and pod, but not to selectors or volumes. More specific values override them.
commonLabels: {}
commonAnnotations: {}

image:
  # -- The image that "make image" builds. No public registry has it.
  repository: localhost/understudy
  # -- Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
# -- Secrets for a private registry, as [registry] or [{name: registry}].
imagePullSecrets: []

# -- Replaces the chart's name in labels and resource names. Fixed at installation.
nameOverride: ""
# -- Replaces the prefix of all resource names. Fixed at installation.
fullnameOverride: ""
# -- The Kubernetes cluster's DNS domain. Fixed at installation.
clusterDomain: cluster.local

# -- A Secret whose key "secret" holds the output of "understudy cluster new-secret". The chart never changes it.
# Every existingSecret may be a template, such as "{{ .Release.Name }}-store".
existingSecret: understudy
# -- Allows -kill-primary, for trials.
allowKill: false

podAntiAffinity:
  # -- Keeps the nodes apart, and the monitors too. Without it, the loss of one machine can lose data.
  enabled: true
  # -- Use topology.kubernetes.io/zone to survive the loss of a zone.
  topologyKey: kubernetes.io/hostname

service:
  # -- The type of the Service for applications, which listens on port 8080.
  type: ClusterIP
  annotations: {}
  # -- Further names or IP addresses by which clients connect, such as a load balancer's.
  extraHosts: []

monitor:
  # -- 1, 3 or 5. Fixed at installation. A single monitor does not share a machine with a node.
  replicaCount: 3
  # -- Fixed at installation. An empty storageClass selects the global or default one, and "-" selects none.
  persistence:
    size: 1Gi
    storageClass: ""
  # -- Set no CPU limit, because throttling delays heartbeats.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 256Mi}
  # -- Further flags from docs/reference/configuration.md, such as [--log-format=json].
  extraArgs: []
  # -- Further environment variables, in the form of a container's env.
  extraEnv: []
  # -- Further volumes and their mounts, for files such as that of --tls-cert.
  extraVolumes: []
  extraVolumeMounts: []
  # -- These are copied to the pods.
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # -- Applies in addition to podAntiAffinity.
  affinity: {}
  # -- A constraint without a labelSelector selects the pods of the same kind.
  topologySpreadConstraints: []
  # -- An existing ServiceAccount. Its API token is not mounted.
  serviceAccountName: ""

# Values without a comment have the same meaning as for monitors.
node:
  # -- At least 2. Before you lower it, run "understudy node remove" for each node that will stop.
  replicaCount: 2
  persistence:
    size: 5Gi
    storageClass: ""
  # -- The memory limit determines the capacity: 1Gi holds 280 MiB of maps, and 4Gi holds 1365 MiB.
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 1Gi}
  extraArgs: []
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  affinity: {}
  topologySpreadConstraints: []
  serviceAccountName: ""

# -- Maps to create in addition to "default". A map that leaves this list is not deleted.
maps: []

# -- Users to create. An existing user is never changed, and one that leaves this list is not removed.
users: []
#  - name: shop
#    can: write            # read, write or admin
#    map: orders           # omit it to grant access to all maps
#    existingSecret: shop  # a Secret with the key "password"

# Setting destination or existingClaim creates a CronJob that runs "understudy backup save".
backup:
  schedule: "0 3 * * *"
  # -- The number of complete backups to keep. 0 neither verifies nor deletes, so an upload-only key suffices.
  keep: 7
  # -- Where backups go, as s3://BUCKET/PREFIX.
  destination: ""
  # -- A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  # -- A Secret whose key "key" is a file from age-keygen, which encrypts the backups. A new destination needs one.
  existingKeySecret: ""
  # -- Stores the backups unencrypted instead, even in a new destination or after encrypted ones.
  unencrypted: false
  # -- An existing ServiceAccount, for access to S3 by workload identity. It overrides jobs.serviceAccountName.
  serviceAccountName: ""
  # -- An existing PersistentVolumeClaim that receives the backups instead of S3.
  existingClaim: ""

# -- Settings for the pods that take backups, create maps and users, and run "helm test".
jobs:
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 512Mi}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  affinity: {}
  topologySpreadConstraints: []
  serviceAccountName: ""

podMonitor:
  # -- Creates the Prometheus Operator's PodMonitors, for the cluster and for sidecars.
  enabled: false
  # -- A Secret with the keys "password", of a user who can read all maps, and "ca.crt".
  existingSecret: ""
  interval: 15s
  # -- Labels by which Prometheus selects the PodMonitor.
  labels: {}

# -- The defaults of both contexts meet the restricted Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
