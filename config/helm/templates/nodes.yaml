# Nodes are drained one at a time, so two of the three replicas stay available.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name }} }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  {{- if .Values.scaleDownGuard.enabled }}
  # The rollout guard applies only while this label exists.
  labels: { app: {{ .Release.Name }} }
  {{- end }}
  {{- if not .Values.replicas }}
  {{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
  # The restart guard reads how many nodes the cluster had when it was stopped.
  annotations:
    dynamis/members: {{ dig "spec" "replicas" 0 $live | default (dig "metadata" "annotations" "dynamis/members" 0 $live) | quote }}
  {{- end }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  # Change the number of nodes here, because the next apply would try to undo a "kubectl scale".
  replicas: {{ .Values.replicas }}
  # Start all pods at once. A node is not ready until it reaches a quorum, so the first pod would otherwise wait forever.
  podManagementPolicy: Parallel
  # Gives clients time to find a restarted pod before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: { app: {{ .Release.Name }} }
  template:
    metadata:
      labels: { app: {{ .Release.Name }} }
      {{- $annotations := merge (dict) (.Values.podAnnotations | default (dict)) }}
      {{- if .Values.monitoring.annotations }}
      # These annotations cannot carry a password, so the pods run with --metrics-auth=no. The metrics contain no keys or values.
      # To require the password, remove that flag and add basic_auth to the Prometheus job.
      {{- $annotations = merge $annotations (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9121") }}
      {{- end }}
      {{- with $annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # A node fsyncs all its data before it exits.
      terminationGracePeriodSeconds: 65
      {{- include "dynamis.pod" . | nindent 6 }}
      volumes:
        - { name: secrets, secret: { secretName: {{ include "dynamis.secret" . }} } }
        {{- with .Values.tls.secretName }}
        - { name: tls, secret: { secretName: {{ . }} } }
        {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app: {{ .Release.Name }} }
      {{- end }}
      # Each pod needs a machine of its own, because a machine with two pods could hold both copies of a new write.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: {{ .Release.Name }} }
      initContainers:
        # A node that has left its cluster can never rejoin, and leaves the file "removed" behind. Moving its files aside lets a
        # new node start on the volume. This runs only for a new pod, so the container restarts between DYN.LEAVE and scaling
        # down do not bring the node back. You can delete the former-member-* directories.
        - name: reuse-volume
          image: {{ .Values.image | quote }}
          {{- include "dynamis.container" . | nindent 10 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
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
          image: {{ .Values.image | quote }}
          {{- include "dynamis.container" . | nindent 10 }}
          command:
            - sh
            - -ec
            - |
              if [ -e /data/removed ]; then
                echo "This node has left its cluster. Scale down, or delete the pod to start a new node." >&2
                # The scale-down guard looks for this status.
                exit {{ include "dynamis.leftStatus" . }}
              fi
              {{- if .Values.zones.enabled }}
              : "${ZONE:?this pod has no label {{ .Values.zones.podLabel }}; see zones.podLabel in the chart}"
              {{- end }}
              [ ! -s /secrets/previous-secret ] || set -- "$@" --previous-cluster-secret-file=/secrets/previous-secret
              exec dynamis-server "$@"
            - sh
          args:
            - --dir=/data
            - --bind=* -::*
            - --admin-port=9121
            - --admin-bind=* -::*
            - --cluster-name={{ .Release.Name }}
            {{- /* The seeds do not depend on the number of replicas, so that scaling restarts no pod. */}}
            - --seeds={{ range until 3 }}{{ if . }},{{ end }}{{ $.Release.Name }}-{{ . }}.{{ $.Release.Name }}-nodes:16379{{ end }}
            - --cluster-announce-ip=$(POD_IP)
            - --cluster-announce-hostname=$(POD_NAME).{{ .Release.Name }}-nodes{{ if .Values.tls.secretName }}.{{ .Release.Namespace }}.svc{{ end }}
            {{- if .Values.zones.enabled }}
            - --zone=$(ZONE)
            {{- end }}
            {{- if .Values.sentinel.enabled }}
            - --sentinel-port=26379
            - --sentinel-master-name={{ .Values.sentinel.masterName }}
            {{- end }}
            {{- if .Values.monitoring.annotations }}
            - --metrics-auth=no
            {{- end }}
            {{- if .Values.tls.secretName }}
            - --cluster-preferred-endpoint-type=hostname
            - --tls-port=6380
            - --tls-cert-file=/tls/tls.crt
            - --tls-key-file=/tls/tls.key
            - --tls-ca-cert-file=/tls/ca.crt
            - --tls-auth-clients={{ ternary "yes" "no" .Values.tls.authClients }}
            - --tls-cluster={{ .Values.tls.cluster }}
            {{- if not .Values.tls.allowPlaintext }}
            - --port=0
            - --cluster-port=16379
            {{- end }}
            {{- end }}
            {{- if .Values.selfHealing }}
            - --auto-forget-after-ms=1800000
            - --auto-forget-below-n=yes
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            {{- if kindIs "bool" $value }}{{ $value = ternary "yes" "no" $value }}{{ end }}
            {{- /* Without toJson, Helm prints large numbers with an exponent. */}}
            - {{ printf "--%s=%s" $name (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
            - --requirepass-file=/secrets/password
            - --cluster-secret-file=/secrets/secret
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- if .Values.zones.enabled }}
            - name: ZONE
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['{{ .Values.zones.podLabel }}']" } }
            {{- end }}
          # The node sizes its caches and buffers to fit the limit; 256Mi is the minimum.
          resources: {{- toYaml .Values.resources | nindent 12 }}
          ports:
            {{- range $name, $port := include "dynamis.ports" . | fromYaml }}
            - { name: {{ $name }}, containerPort: {{ $port }} }
            {{- end }}
          # The service still sends new clients to a pod for a moment after its deletion.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          # A node answers probes only after it has opened its store and replayed its log.
          startupProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 5
            failureThreshold: {{ div .Values.startupSeconds 5 }}
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /healthz, port: metrics }
            periodSeconds: 10
            failureThreshold: 6
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secrets, mountPath: /secrets, readOnly: true }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
  # Volumes are never deleted automatically, because scaling to 0 would then delete all data.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
