# Required. Build deploy/Dockerfile and push the image to your registry.
image: ""
imagePullSecrets: []

fullnameOverride: ""  # the Service's name and the prefix of all other names; defaults to the release's name
enabled: true  # for a parent chart's `condition: blixard.enabled`

listen: 0.0.0.0  # "::" if the pods' primary addresses are IPv6

# Existing Secrets. If empty, they are generated once. Set them if you render with `helm template`, as Argo CD does.
tokenSecret: ""  # keys owner, worker and viewer, each from `blixard token generate`
caSecret: ""  # keys tls.crt and tls.key of a root CA; only for three or five servers

# Profiles on the nodes, for containers that create sandboxes. If empty, those containers have no such profile.
seccompProfile: ""  # the path of deploy/seccomp.json below /var/lib/kubelet/seccomp
appArmorProfile: ""  # blixard-worker, once deploy/apparmor is installed; required on Ubuntu 24.04 and later

server:
  replicas: 1  # 1, 3 or 5. A single server cannot be scaled to a cluster.
  storage: 10Gi
  storageClass: ""  # must be a block device or a local disk, not NFS
  names: []  # more names for a cluster's certificates
  sandboxes: false  # whether persistent sandboxes can run in a single server's container
  env: []  # settings, such as {name: BLIXARD_LOG__LEVEL, value: debug}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  backup:
    claim: ""  # an existing PersistentVolumeClaim, which enables a daily backup; ReadWriteMany for a cluster
    keep: 7  # for each server
    resources:
      requests: {cpu: 10m, memory: 64Mi}
  # Merged into the pod template (metadata and spec) and into its container. Lists are appended to the chart's own.
  pod: {}
  container: {}

# One Deployment for each group. A group's keys replace those of workerDefaults. `default: null` removes that group.
workers:
  default: {}

workerDefaults:
  image: ""  # defaults to the image above
  replicas: 2
  # Above 0, KEDA scales the group between minReplicas and this number, by the demand in its queues.
  maxReplicas: 0
  minReplicas: 0
  slots: 2
  queues: []  # defaults to all queues
  graceSeconds: 300  # how long a stopping worker waits for its jobs
  # If false, the pods meet the restricted Pod Security Standard, and run only jobs with minimal isolation.
  sandboxes: true
  # How many persistent sandboxes each worker runs at a time. Above 0, the group is a StatefulSet with these volumes.
  persistentSandboxes: 0
  storage: 10Gi
  storageClass: ""
  env: []
  resources:
    requests: {cpu: "1"}
    limits: {memory: 2560Mi}
  nodeSelector: {}
  tolerations: []
  pod: {}  # as for the server
  container: {}
  # An existing Secret whose key `token` replaces the worker token for all namespaces. Required with app.
  tokenSecret: ""
  # An installed app, such as shop:app. Each pod then runs processes times concurrency of its jobs, without sandboxes.
  app: ""
  processes: 2
  concurrency: 1

ingress:
  host: ""  # creates an Ingress if set
  className: ""
  tlsSecret: ""
  annotations: {}  # ingress-nginx needs those in docs/how-to/containers.md, or it refuses uploads above 1 MiB

serviceMonitor:
  enabled: false
  labels: {}
