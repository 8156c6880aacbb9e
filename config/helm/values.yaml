# docs/kubernetes.md explains how to use this chart. The release's name is also that of the cluster and its service.

# No image is published. Build config/Dockerfile, push the image to your registry, and name it here.
image: dynamis
# For example: [{ name: my-registry }]
imagePullSecrets: []

# The number of nodes: at least 3, or 0 to stop the cluster and keep its volumes.
replicas: 3

# Forgets a node that has been down for 30 minutes, even one of only three, and lets an empty one take its place.
# For another delay, also set auto-forget-after-ms under settings.
selfHealing: false

scaleDownGuard:
  # Refuses to scale away a node that has not left the cluster, and to stop a ready pod while another is not ready.
  # You need the right to create admission policies.
  enabled: true
  # Guards a StatefulSet of this name in any namespace, for manifests that are rendered before their namespace is known.
  anyNamespace: false

# An existing Secret with the keys "password", for clients, and "secret", for the nodes. Empty means the release's name.
# While you replace "secret", keep the old one in "previous-secret".
secretName: ""

# Further settings of config/dynamis.toml, such as { loglevel: warning }. They are visible in the pod's arguments.
settings: {}

# A node sizes its caches and buffers to fit the memory limit; 256Mi is the minimum.
resources:
  requests: { cpu: 250m, memory: 2Gi }
  limits: { memory: 2Gi }

# These apply to the pods of the nodes and of the backup.
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An existing service account. Its Kubernetes token is not mounted.
serviceAccountName: ""
podAnnotations: {}
# Replaces { runAsUser: 999, fsGroup: 999 }. On OpenShift, which assigns both, use { runAsNonRoot: true }.
podSecurityContext: {}

# How long a node may take to open its store and replay its log.
startupSeconds: 3600

# The volume of each node. Kubernetes refuses to change these later; to grow a volume, edit its claim.
storage:
  size: 20Gi
  # Empty means the default class.
  className: ""

zones:
  # Spreads the pods evenly over the zones, and tells each node its zone, so that a key's replicas are spread too.
  enabled: false
  # The pod label with the zone. Kubernetes 1.35 and later copy it from the machine. A pod without it refuses to start.
  podLabel: topology.kubernetes.io/zone

tls:
  # An existing Secret with tls.crt, tls.key and ca.crt, which turns on TLS at port 6380. The certificate must be valid
  # for both server and client authentication, and must include the names RELEASE and *.RELEASE-nodes.NAMESPACE.svc.
  secretName: ""
  # Whether clients must present a certificate.
  authClients: true
  # Whether port 6379 stays open for clients without TLS.
  allowPlaintext: false
  # TLS between nodes. On a running cluster, upgrade to "optional" first, and then to "yes".
  cluster: "yes"

sentinel:
  # Every pod answers as a Sentinel on port 26379.
  enabled: true
  masterName: mymaster

monitoring:
  # Adds the prometheus.io annotations. They cannot carry a password, so the metrics then need none.
  annotations: true
  # Creates a PodMonitor for the Prometheus Operator, which sends the password.
  podMonitor: false
  # Creates a PrometheusRule: --set-file monitoring.rules=config/alerts.yml
  rules: ""
  # The labels by which your Prometheus selects those two objects.
  labels: {}

backup:
  # Setting this to s3://bucket/prefix creates a CronJob that takes a backup, verifies it, and deletes old ones.
  repository: ""
  # An existing Secret with the AWS_* variables. Empty means the release's name followed by "-backup".
  secretName: ""
  # If this is not 0, a Deployment replaces the CronJob, and saves the changes at this interval. It keeps every moment of the
  # period keepFor, and "keep" daily backups before it.
  followSeconds: 0
  keepFor: 7d
  # In UTC. DynamisBackupOld in config/alerts.yml expects a backup at least every 26 hours.
  schedule: "0 3 * * *"
  # A job is stopped after this time, because a stuck one would suppress all later ones.
  deadlineSeconds: 82800
  keep: 30
  # While the bucket is full, the job deletes the older half of the backups, but keeps this many.
  keepIfFull: 2
  # A backup needs about 512 MiB plus a few times the largest key.
  resources:
    requests: { cpu: 100m, memory: 512Mi }
    limits: { memory: 2Gi }
