# Three nodes for Kubernetes: a StatefulSet whose headless service provides the seed names. A pod that restarts with a
# new address is still the same node, as long as it keeps its volume.
#
# Build the image with config/Dockerfile, push it to a registry that the cluster can pull from, and set its name below.
# Then:
#
#   kubectl create secret generic dynamis --from-literal=password=… --from-literal=secret=…
#   kubectl apply -f config/kubernetes.yml
#
# Sentinel clients ask dynamis-0.dynamis-nodes:26379, and the same port of the other pods, for the master "mymaster".
#
# To add a node: kubectl scale statefulset dynamis --replicas=4. To remove one: send DYN.LEAVE to the last pod, wait until its
# container has exited, and scale down. Kubernetes keeps the pod's volume, and scaling up again reuses it for a new node. To free
# the volume instead: kubectl delete pvc data-dynamis-3. Volumes are never deleted automatically, because scaling to 0 would then
# delete all data.
apiVersion: v1
kind: Service
metadata:
  name: dynamis-nodes
  labels: { app: dynamis }
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: { app: dynamis }
  ports:
    - { name: nodes, port: 16379 }
    - { name: cluster-view, port: 7379 }
    - { name: sentinel, port: 26379 }
    - { name: metrics, port: 9121 }
---
# For clients: any node accepts any command.
apiVersion: v1
kind: Service
metadata:
  name: dynamis
  labels: { app: dynamis }
spec:
  selector: { app: dynamis }
  ports:
    - { name: redis, port: 6379 }
---
# Nodes are drained one at a time, so two of the three replicas stay available.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamis
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: dynamis }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dynamis
spec:
  serviceName: dynamis-nodes
  replicas: 3
  # Start all pods at once. A node is not ready until it reaches a quorum, so the first pod would otherwise wait forever.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: dynamis }
  template:
    metadata:
      labels: { app: dynamis }
      # These annotations cannot carry a password, so the pods run with --metrics-auth=no. The metrics contain no keys or values.
      # To require the password, remove that flag and add basic_auth to the Prometheus job.
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "9121" }
    spec:
      # A node fsyncs all its data before it exits.
      terminationGracePeriodSeconds: 60
      securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999 }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: dynamis }
      initContainers:
        # A node that has left its cluster can never rejoin, and leaves the file "removed" behind. Moving its files aside lets a
        # new node start on the volume. This runs only for a new pod, so the container restarts between DYN.LEAVE and scaling
        # down do not bring the node back. You can delete the former-member-* directories.
        - name: reuse-volume
          image: dynamis
          command:
            - sh
            - -ec
            - |
              cd /data
              [ -e removed ] || exit 0
              aside=`mktemp -d former-member-XXXXXX`
              for name in *; do
                case "$name" in removed | former-member-* | lost+found) ;; *) mv "$name" "$aside" ;; esac
              done
              # The marker moves last, so that an interrupted run is repeated.
              sync .
              mv removed "$aside"
              sync .
          volumeMounts:
            - { name: data, mountPath: /data }
      containers:
        - name: dynamis
          image: dynamis
          args:
            - --seeds
            - dynamis-0.dynamis-nodes:16379,dynamis-1.dynamis-nodes:16379,dynamis-2.dynamis-nodes:16379
            - --cluster-announce-ip
            - $(POD_IP)
            - --cluster-announce-hostname
            - $(POD_NAME).dynamis-nodes
            - --sentinel-port=26379
            - --metrics-auth=no
            - --requirepass=$(PASSWORD)
            - --cluster-secret=$(SECRET)
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: PASSWORD
              valueFrom: { secretKeyRef: { name: dynamis, key: password } }
            - name: SECRET
              valueFrom: { secretKeyRef: { name: dynamis, key: secret } }
          # The node sizes its caches and buffers to fit the limit; 256Mi is the minimum.
          resources:
            requests: { memory: 2Gi }
            limits: { memory: 2Gi }
          ports:
            - { name: redis, containerPort: 6379 }
            - { name: cluster-view, containerPort: 7379 }
            - { name: sentinel, containerPort: 26379 }
            - { name: nodes, containerPort: 16379 }
            - { name: metrics, containerPort: 9121 }
          # A node answers probes only after it has opened its store and replayed its log. This allows it an hour.
          startupProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
