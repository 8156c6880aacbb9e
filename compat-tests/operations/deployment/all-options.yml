# Values that turn on every part of the chart that does not need the Prometheus Operator.
image: registry.example/dynamis:test
imagePullSecrets: [{ name: registry }]
secretName: passwords
settings: { hint-ttl-ms: 86400000, sloppy: true, cache-bytes: 64mb }
nodeSelector: { disk: fast }
tolerations: [{ key: database, operator: Exists }]
storage: { size: 1Gi, className: fast }
zones: { enabled: true }
tls: { secretName: certificate }
sentinel: { masterName: orders }
monitoring: { annotations: false, labels: { release: prometheus } }
backup: { repository: s3://bucket }
enabled: true
selfHealing: true
priorityClassName: system-cluster-critical
serviceAccountName: default
podAnnotations: { team: shop }
podSecurityContext: { runAsUser: 1234, fsGroup: 1234 }
