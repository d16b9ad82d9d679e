# Number of PostgreSQL servers. The first three pods are the controllers, so with 2, the third pod is a witness.
# With 1, there is one pod and no failover, and the number cannot be changed later.
instances: 3
# The name of the objects and members. Default: the release's name. Another name is another cluster.
fullnameOverride: ""
# For the `condition` of a parent chart.
enabled: true

image:
  # Required. Build the image from packaging/container/Containerfile, and push it to your registry.
  repository: ""
  # Default: the chart's appVersion, with "_" in place of "+".
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

storage:
  size: 10Gi
  # Default: the cluster's default StorageClass.
  className: ""
# Size of /dev/shm, which parallel queries use.
sharedMemory: 1Gi

synchronous:
  # quorum, priority or async.
  mode: quorum
  # Number of standbys that must flush a commit.
  standbys: 1
  # Minimum number while standbys are down. Default: 1, or 0 with two instances, where 1 blocks commits during every restart.
  minStandbys: null

# Whether memory, WAL, worker and pool settings follow `resources` (limits, else requests) and storage.size: true, false or auto.
# With auto, a new cluster is sized, and an existing one is left as it was. `helm template` cannot tell, and does not size.
sizing: auto
# PostgreSQL parameters, such as {shared_buffers: 2GB}. They override the sizing.
parameters: {}
# shared_preload_libraries, such as [pg_stat_statements]. The image must contain them. They replace those of the sizing.
preloadLibraries: []
# pg_hba.conf. It must also admit the pods, from which the proxies connect.
hba:
  - host all all all scram-sha-256
# Further options of [[cluster]], [cluster.initdb] and [proxy]: see docs/reference/options.md.
cluster:
  early_failover: true
initdb: {}
# Without sizing, pool_size is 20 and servers_max is 25.
proxy: {}

# The application's database. Its owner's password is the key "password" of the Secret.
database:
  name: app
  owner: app
  extensions: []

# A Secret with the keys "secret" (at least 32 characters) and "password". Default: the chart generates one.
# Under `helm template`, a Job does that, with a Role that may create Secrets.
# To rotate the shared secret, edit it in place: see docs/security.md.
existingSecret: ""

backup:
  # Options of [[backup.repository]], such as {address: "s3://bucket/path", region: eu-west-1, account: KEY-ID}.
  repository: {}
  # A Secret whose key "secret" becomes secret_file. All its keys are mounted in /etc/quorate/backup.
  existingSecret: ""
  # Options of [backup].
  options:
    keep_days: 14

bootstrap:
  # Create the cluster from a backup. This never replaces existing data. Disable it afterward: a cluster that
  # loses all its volumes would be restored again, to the same target.
  restore:
    enabled: false
    # A Secret whose key "key" is the output of `hactl backup key`. Not needed with the original's shared secret.
    keySecret: ""
    # Restore from backup.repository, and continue the backups there. Never set it while the original runs.
    originalIsLost: false
    # For a copy: the original's repository and its Secret, as under `backup`. It is only read.
    repository: {}
    existingSecret: ""
    # Options of `hactl restore`, such as ["--time", "2026-12-01 12:00:00+00"].
    args: []
    # Start even if commits are missing, as after a gap in the archived WAL.
    acceptIncomplete: false

tls:
  # A Secret with tls.crt and tls.key, which the proxies present to clients. A renewal needs no restart.
  # Default: certificates for the Services' names, from the cluster's own CA.
  existingSecret: ""
  # Further names for the default certificates, such as that of a load balancer.
  extraNames: []
clusterDomain: cluster.local

service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []

readiness:
  # A standby with more replay lag leaves the Services, and holds up rollouts and drains.
  # Empty means cluster.max_lag_bytes, or else 1MB.
  maxLag: ""

# For the Prometheus Operator.
podMonitor:
  enabled: false
  labels: {}
  # Further fields of the endpoint, such as interval and relabelings.
  endpoint: {}

# Whether pods must be on different Kubernetes nodes: required, preferred or none.
antiAffinity: required
zones:
  # Spread the pods over zones, and acknowledge a commit only once it is in a second zone.
  # Kubernetes must copy the label topology.kubernetes.io/zone from nodes to pods (PodTopologyLabelsAdmission).
  enabled: false
disruptionBudget: true

# Fencing needs user namespaces, which RuntimeDefault forbids. Where a profile is required, install
# seccomp.json on the nodes, and set {type: Localhost, localhostProfile: quorate.json}.
seccompProfile: {}
# Where AppArmor denies user namespaces or mounts: {type: Unconfined}, or a Localhost profile. Needs Kubernetes 1.30.
appArmorProfile: {}
# These override the chart's fields: user, group and fsGroup 999, a read-only root, and no capabilities.
# runAsUser cannot be changed once the volumes have data.
podSecurityContext: {}
securityContext: {}
# Raft IDs of the first three pods. Change one only to replace a lost volume: see docs/kubernetes.md.
controllerIds: [1, 2, 3]

resources:
  requests:
    cpu: 250m
    memory: 512Mi
nodeSelector: {}
tolerations: []
priorityClassName: ""
schedulerName: ""
runtimeClassName: ""
dnsConfig: {}
hostAliases: []
# These are added to what the chart sets. The hooks get the environment and the node affinity too.
affinity: {}
topologySpreadConstraints: []
podLabels: {}
podAnnotations: {}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
extraInitContainers: []
extraContainers: []
# For workload identity. The nodes never call the Kubernetes API.
serviceAccountName: ""
# For the switchover and the shutdown checkpoint.
terminationGracePeriodSeconds: 180

# The pods of the chart's Jobs. They connect to port 7400 of the nodes.
hooks:
  podLabels: {}
  podAnnotations: {}
  # Default: requests of 10m and 64Mi.
  resources: {}
