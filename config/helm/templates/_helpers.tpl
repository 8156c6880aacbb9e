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
securityContext: { runAsNonRoot: true, runAsUser: 999, fsGroup: 999, seccompProfile: { type: RuntimeDefault } }
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The "restricted" Pod Security Standard requires this of every container. */}}
{{- define "dynamis.container" -}}
securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
{{- end }}
