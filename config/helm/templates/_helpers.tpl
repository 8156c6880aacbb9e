{{- define "dynamis.secret" -}}
{{ .Values.secretName | default .Release.Name }}
{{- end }}

{{/* The exit status of a container whose node has left its cluster. The server itself never uses it. */}}
{{- define "dynamis.leftStatus" -}}
78
{{- end }}

{{/* The ports that a node listens on, by name. */}}
{{- define "dynamis.ports" -}}
nodes: 16379
metrics: 9121
{{- if or (not .Values.tls.secretName) .Values.tls.allowPlaintext }}
redis: 6379
cluster-view: 7379
{{- end }}
{{- if .Values.tls.secretName }}
redis-tls: 6380
cluster-tls: 7380
{{- end }}
{{- if .Values.sentinel.enabled }}
sentinel: 26379
{{- end }}
{{- end }}

{{/* The fields that the pods of the nodes and of the backup share. */}}
{{- define "dynamis.pod" -}}
automountServiceAccountToken: false
{{- /* Without OnRootMismatch, the kubelet changes the group of every file before each start. */}}
{{- $base := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
securityContext: {{- .Values.podSecurityContext | default (dict "runAsUser" 999 "fsGroup" 999) | mergeOverwrite $base | toYaml | nindent 2 }}
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" "serviceAccountName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The "restricted" Pod Security Standard requires this of every container. */}}
{{- define "dynamis.container" -}}
securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
{{- end }}

{{/* Admission policies belong to no namespace, so their names end with this. */}}
{{- define "dynamis.guardSuffix" -}}
{{ .Values.scaleDownGuard.anyNamespace | ternary "" (printf ".%s" .Release.Namespace) }}
{{- end }}

{{- define "dynamis.guardNamespaces" -}}
{{- if .Values.scaleDownGuard.anyNamespace -}}
{}
{{- else -}}
{ matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} } }
{{- end }}
{{- end }}

{{/* Enforces the policy "name", once for each object of the release "app" if that is given. */}}
{{- define "dynamis.guardBinding" -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ .name }}
  {{- if .keep }}
  annotations: { helm.sh/resource-policy: keep }
  {{- end }}
spec:
  policyName: {{ .name }}
  validationActions: [Deny]
  {{- with .app }}
  paramRef:
    selector:
      matchLabels: { app: {{ . }} }
    parameterNotFoundAction: Allow
  {{- end }}
{{- end }}
