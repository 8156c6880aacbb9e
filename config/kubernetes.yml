# Generated from the Helm chart by config/helm/generate. docs/kubernetes.md explains how to connect and scale.
#
# Three nodes for Kubernetes. Build config/Dockerfile, push the image to your registry, and set its name in your copy of
# this file. Then:
#
#   kubectl create secret generic dynamis --from-literal=password=… --from-literal=secret=…
#   kubectl apply -f kubernetes.yml
---
# When the StatefulSet changes, the API server evaluates this policy for each pod, which it calls "params".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: dynamis-scale-down
spec:
  paramKind: { apiVersion: v1, kind: Pod }
  matchConstraints:
    namespaceSelector: {}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [dynamis]
  variables:
    - { name: before, expression: "oldObject.spec.?replicas.orValue(0)" }
    - { name: after, expression: "object.spec.?replicas.orValue(0)" }
    - name: isLeftOut
      expression: >-
        variables.after > 0 && params.metadata.name.matches('^dynamis-[0-9]+$') &&
        int(params.metadata.name.find('[0-9]+$')) >= variables.after
  validations:
    - expression: >-
        variables.after >= variables.before || !variables.isLeftOut ||
        params.metadata.?annotations[?'dynamis/removed'].orValue('') == 'true' ||
        params.status.?containerStatuses.orValue([]).exists(container, container.name == 'dynamis' &&
        78 in [container.?state.?terminated.?exitCode.orValue(0), container.?lastState.?terminated.?exitCode.orValue(0)])
      messageExpression: >-
        params.metadata.name + ' has not left the cluster, so the StatefulSet was not changed. Keep replicas at ' +
        string(variables.before) + ', or send DYN.LEAVE to that pod and retry once its log says that it has left'
---
# A stopped cluster has no pods to check, so this policy uses the size that Helm recorded when it scaled to 0.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: dynamis-restart
spec:
  matchConstraints:
    namespaceSelector: {}
    resourceRules:
      - { apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [statefulsets], resourceNames: [dynamis] }
  variables:
    - { name: members, expression: "oldObject.metadata.?annotations[?'dynamis/members'].orValue('0')" }
  validations:
    - expression: oldObject.spec.replicas > 0 || object.spec.replicas == 0 || object.spec.replicas >= int(variables.members)
      messageExpression: >-
        'the cluster was stopped with ' + variables.members + ' nodes, so the StatefulSet was not changed. Start as many, ' +
        'or remove its annotation dynamis/members if the others have left'
---
# A rollout ignores the disruption budget, and under "Parallel" it waits only for the pods that it has already updated.
# The controller retries a deletion that this policy refuses. Kubernetes's other components are never refused.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: dynamis-rollout
  # If this policy were deleted and created again, Kubernetes 1.34 would no longer show it changes of StatefulSets.
  annotations: { helm.sh/resource-policy: keep }
spec:
  paramKind: { apiVersion: apps/v1, kind: StatefulSet }
  matchConstraints:
    namespaceSelector: {}
    objectSelector:
      matchLabels: { app: dynamis }
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods] }
  variables:
    - name: isExempt
      expression: >-
        has(oldObject.metadata.deletionTimestamp) || oldObject.metadata.?annotations[?'dynamis/may-stop'].orValue('') == 'true' ||
        (request.userInfo.username.matches('^system:(node:|kube-scheduler$|serviceaccount:kube-system:)') &&
        !request.userInfo.username.endsWith(':statefulset-controller'))
    - name: isReadyNode
      expression: >-
        oldObject.metadata.?ownerReferences.orValue([]).exists(owner, owner.uid == params.metadata.uid) &&
        oldObject.status.?conditions.orValue([]).exists(one, one.type == 'Ready' && one.status == 'True')
  validations:
    - expression: variables.isExempt || !variables.isReadyNode || params.status.?availableReplicas.orValue(0) >= params.spec.replicas
      message: another pod is not ready yet, so this one was not stopped. Wait for that pod, or annotate this one with dynamis/may-stop=true
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: dynamis-scale-down
spec:
  policyName: dynamis-scale-down
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: { app: dynamis }
    parameterNotFoundAction: Allow
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: dynamis-restart
spec:
  policyName: dynamis-restart
  validationActions: [Deny]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: dynamis-rollout
  annotations: { helm.sh/resource-policy: keep }
spec:
  policyName: dynamis-rollout
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: { app: dynamis }
    parameterNotFoundAction: Allow
---
apiVersion: v1
kind: Service
metadata:
  name: dynamis-nodes
  labels: { app: dynamis }
spec:
  clusterIP: None
  # Nodes must find each other before they are ready, and an operator must reach those that wait for DYN.ACCEPTLOSS.
  publishNotReadyAddresses: true
  selector: { app: dynamis }
  ports:
    - { name: cluster-view, port: 7379 }
    - { name: metrics, port: 9121 }
    - { name: nodes, port: 16379 }
    - { name: redis, port: 6379 }
    - { name: sentinel, port: 26379 }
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
  # The rollout guard applies only while this label exists.
  labels: { app: dynamis }
spec:
  serviceName: dynamis-nodes
  # Change the number of nodes here, because the next apply would try to undo a "kubectl scale".
  replicas: 3
  # Start all pods at once. A node is not ready until it reaches a quorum, so the first pod would otherwise wait forever.
  podManagementPolicy: Parallel
  # Gives clients time to find a restarted pod before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: { app: dynamis }
  template:
    metadata:
      labels: { app: dynamis }
      # These annotations cannot carry a password, so the pods run with --metrics-auth=no. The metrics contain no keys or values.
      # To require the password, remove that flag and add basic_auth to the Prometheus job.
      annotations:
        prometheus.io/port: "9121"
        prometheus.io/scrape: "true"
    spec:
      # A node fsyncs all its data before it exits.
      terminationGracePeriodSeconds: 65
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      volumes:
        - { name: secrets, secret: { secretName: dynamis } }
      # Each pod needs a machine of its own, because a machine with two pods could hold both copies of a new write.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: dynamis }
      initContainers:
        # A node that has left its cluster can never rejoin, and leaves the file "removed" behind. Moving its files aside lets a
        # new node start on the volume. This runs only for a new pod, so the container restarts between DYN.LEAVE and scaling
        # down do not bring the node back. You can delete the former-member-* directories.
        - name: reuse-volume
          image: "dynamis"
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 2Gi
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
          image: "dynamis"
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          command:
            - sh
            - -ec
            - |
              if [ -e /data/removed ]; then
                echo "This node has left its cluster. Scale down, or delete the pod to start a new node." >&2
                # The scale-down guard looks for this status.
                exit 78
              fi
              [ ! -s /secrets/previous-secret ] || set -- "$@" --previous-cluster-secret-file=/secrets/previous-secret
              exec dynamis-server "$@"
            - sh
          args:
            - --dir=/data
            - --bind=* -::*
            - --admin-port=9121
            - --admin-bind=* -::*
            - --cluster-name=dynamis
            - --seeds=dynamis-0.dynamis-nodes:16379,dynamis-1.dynamis-nodes:16379,dynamis-2.dynamis-nodes:16379
            - --cluster-announce-ip=$(POD_IP)
            - --cluster-announce-hostname=$(POD_NAME).dynamis-nodes
            - --sentinel-port=26379
            - --sentinel-master-name=mymaster
            - --metrics-auth=no
            - --requirepass-file=/secrets/password
            - --cluster-secret-file=/secrets/secret
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          # The node sizes its caches and buffers to fit the limit; 256Mi is the minimum.
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 2Gi
          ports:
            - { name: cluster-view, containerPort: 7379 }
            - { name: metrics, containerPort: 9121 }
            - { name: nodes, containerPort: 16379 }
            - { name: redis, containerPort: 6379 }
            - { name: sentinel, containerPort: 26379 }
          # The service still sends new clients to a pod for a moment after its deletion.
          lifecycle:
            preStop:
              exec: { command: [sleep, "5"] }
          # A node answers probes only after it has opened its store and replayed its log.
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
            - { name: secrets, mountPath: /secrets, readOnly: true }
  # Volumes are never deleted automatically, because scaling to 0 would then delete all data.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
