# Number of PostgreSQL servers. The first three pods are the controllers, so with 2, the third pod is a witness.
instances: 3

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

# PostgreSQL parameters, such as {shared_buffers: 2GB}.
parameters: {}
# shared_preload_libraries, such as [pg_stat_statements]. The image must contain them.
preloadLibraries: []
# pg_hba.conf. It must also admit the pods, from which the proxies connect.
hba:
  - host all all all scram-sha-256
# Further options of [[cluster]], [cluster.initdb] and [proxy]: see docs/reference/options.md.
cluster:
  early_failover: true
initdb: {}
proxy:
  pool_size: 20
  servers_max: 25

# The application's database. Its owner's password is the key "password" of the Secret.
database:
  name: app
  owner: app
  extensions: []

# A Secret with the keys "secret" (at least 32 characters) and "password". Default: the chart generates one.
# Set it if you deploy the output of `helm template`, which generates new values each time.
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

service:
  type: ClusterIP
  annotations: {}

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
# Raft IDs of the first three pods. Change one only to replace a lost volume: see docs/kubernetes.md.
controllerIds: [1, 2, 3]

resources:
  requests:
    cpu: 250m
    memory: 512Mi
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# For workload identity. Quorate never calls the Kubernetes API.
serviceAccountName: ""
# For the switchover and the shutdown checkpoint.
terminationGracePeriodSeconds: 180
