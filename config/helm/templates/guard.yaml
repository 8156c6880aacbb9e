{{- /*
An admission policy sees every way to scale: Helm, kubectl apply, kubectl scale and autoscalers. A preStop hook could
not do this job, because the kubelet kills the pod after its grace period whether or not the handover has finished.
*/}}
{{- if .Values.scaleDownGuard.enabled }}
{{- /*
A stopped cluster has no pods, so only its volumes show how many nodes it had. A policy cannot check those reliably:
once it has been deleted and created again, Kubernetes 1.34 no longer shows it new claims.
*/}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "replicas" 0 }}
{{- $claim := printf "data-%s-%d" .Release.Name (int .Values.replicas) }}
{{- if and (not $running) .Values.replicas (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) }}
{{- fail (printf "%s may belong to a member. Raise replicas, or delete that claim if its node has left the cluster" $claim) }}
{{- end }}
{{- $scope := include "dynamis.guardSuffix" . }}
{{- $name := printf "%s-scale-down%s" .Release.Name $scope }}
---
# When the StatefulSet changes, the API server evaluates this policy for each pod, which it calls "params".
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
spec:
  paramKind: { apiVersion: v1, kind: Pod }
  matchConstraints:
    namespaceSelector: {{ include "dynamis.guardNamespaces" . }}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ .Release.Name }}]
  variables:
    - { name: before, expression: "oldObject.spec.?replicas.orValue(0)" }
    - { name: after, expression: "object.spec.?replicas.orValue(0)" }
    - name: isLeftOut
      expression: >-
        variables.after > 0 && params.metadata.name.matches('^{{ .Release.Name }}-[0-9]+$') &&
        int(params.metadata.name.find('[0-9]+$')) >= variables.after
  validations:
    - expression: >-
        variables.after >= variables.before || !variables.isLeftOut ||
        params.metadata.?annotations[?'dynamis/removed'].orValue('') == 'true' ||
        params.status.?containerStatuses.orValue([]).exists(container, container.name == 'dynamis' &&
        {{ include "dynamis.leftStatus" . }} in [container.?state.?terminated.?exitCode.orValue(0), container.?lastState.?terminated.?exitCode.orValue(0)])
      messageExpression: >-
        params.metadata.name + ' has not left the cluster, so the StatefulSet was not changed. Keep replicas at ' +
        string(variables.before) + ', or send DYN.LEAVE to that pod and retry once its log says that it has left'
---
{{ include "dynamis.guardBinding" (dict "name" $name "app" .Release.Name) }}
{{- $name = printf "%s-restart%s" .Release.Name $scope }}
---
# A stopped cluster has no pods to check, so this policy uses the size that Helm recorded when it scaled to 0.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
spec:
  matchConstraints:
    namespaceSelector: {{ include "dynamis.guardNamespaces" . }}
    resourceRules:
      - { apiGroups: [apps], apiVersions: [v1], operations: [UPDATE], resources: [statefulsets], resourceNames: [{{ .Release.Name }}] }
  variables:
    - { name: members, expression: "oldObject.metadata.?annotations[?'dynamis/members'].orValue('0')" }
  validations:
    - expression: oldObject.spec.replicas > 0 || object.spec.replicas == 0 || object.spec.replicas >= int(variables.members)
      messageExpression: >-
        'the cluster was stopped with ' + variables.members + ' nodes, so the StatefulSet was not changed. Start as many, ' +
        'or remove its annotation dynamis/members if the others have left'
---
{{ include "dynamis.guardBinding" (dict "name" $name) }}
{{- $name = printf "%s-rollout%s" .Release.Name $scope }}
{{- /* Helm changes the StatefulSet before it creates this policy, which is too late for the first pod of a rollout. */}}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "status" "readyReplicas" 0 }}
{{- if and .Values.replicas $ready (lt (int $ready) (int $running)) (not (lookup "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicy" "" $name)) }}
{{- fail "a pod is not ready, and this upgrade could stop a second one, so nothing was changed. Repair that pod first" }}
{{- end }}
---
# A rollout ignores the disruption budget, and under "Parallel" it waits only for the pods that it has already updated.
# The controller retries a deletion that this policy refuses. Kubernetes's other components are never refused.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  # If this policy were deleted and created again, Kubernetes 1.34 would no longer show it changes of StatefulSets.
  annotations: { helm.sh/resource-policy: keep }
spec:
  paramKind: { apiVersion: apps/v1, kind: StatefulSet }
  matchConstraints:
    namespaceSelector: {{ include "dynamis.guardNamespaces" . }}
    objectSelector:
      matchLabels: { app: {{ .Release.Name }} }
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
{{ include "dynamis.guardBinding" (dict "name" $name "app" .Release.Name "keep" true) }}
{{- end }}
