{{- if .Values.monitoring.podMonitor }}
---
# A PodMonitor can take the user's name only from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-metrics
data: { username: {{ b64enc "default" }} }
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: { app: {{ .Release.Name }} }
  podMetricsEndpoints:
    - port: metrics
      basicAuth:
        username: { name: {{ .Release.Name }}-metrics, key: username }
        password: { name: {{ include "dynamis.secret" . }}, key: password }
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec: {{- .Values.monitoring.rules | nindent 2 }}
{{- end }}
