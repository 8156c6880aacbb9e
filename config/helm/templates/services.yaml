apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: { app: {{ .Release.Name }} }
spec:
  clusterIP: None
  # Nodes must find each other before they are ready, and an operator must reach those that wait for DYN.ACCEPTLOSS.
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }} }
  ports:
    {{- range $name, $port := include "dynamis.ports" . | fromYaml }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
---
# For clients: any node accepts any command.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: { app: {{ .Release.Name }} }
spec:
  selector: { app: {{ .Release.Name }} }
  ports:
    {{- range $name, $port := pick (include "dynamis.ports" . | fromYaml) "redis" "redis-tls" }}
    - { name: {{ $name }}, port: {{ $port }} }
    {{- end }}
