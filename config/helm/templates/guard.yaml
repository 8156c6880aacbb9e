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
{{- $scope := .Values.scaleDownGuard.anyNamespace | ternary "" (printf ".%s" .Release.Namespace) }}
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
    {{- if $scope }}
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} }
    {{- end }}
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
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
  paramRef:
    selector:
      matchLabels: { app: {{ .Release.Name }} }
    parameterNotFoundAction: Allow
{{- end }}
