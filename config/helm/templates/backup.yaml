{{- define "dynamis.backupPod" }}
{{- $source := printf "redis://%s:6379" .Release.Name }}
{{- if .Values.tls.secretName }}
{{- $source = printf "rediss://%s:6380 --sni %[1]s --cacert /tls/ca.crt --cert /tls/tls.crt --key /tls/tls.key" .Release.Name }}
{{- end -}}
metadata:
  # With "app: {{ .Release.Name }}", the services and the disruption budget would treat this pod as a node.
  labels: { app: {{ .Release.Name }}-backup }
  {{- with .Values.podAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if .Values.backup.followSeconds }}
  # The command may be killed at any time, and the shell would not pass a signal on.
  terminationGracePeriodSeconds: 1
  {{- else }}
  restartPolicy: Never
  {{- end }}
  {{- include "dynamis.pod" . | nindent 2 }}
  volumes:
    - { name: secrets, secret: { secretName: {{ include "dynamis.secret" . }}, items: [{ key: password, path: password }] } }
    {{- with .Values.tls.secretName }}
    - { name: tls, secret: { secretName: {{ . }} } }
    {{- end }}
  containers:
    - name: backup
      image: {{ .Values.image | quote }}
      {{- include "dynamis.container" . | nindent 6 }}
      command:
        - sh
        - -ec
        - |
          {{- if .Values.backup.followSeconds }}
          dynamis-server backup create "$REPOSITORY" --from {{ $source }} --password-file /secrets/password --follow {{ .Values.backup.followSeconds }} --keep-for {{ .Values.backup.keepFor | default "7d" }} --keep {{ .Values.backup.keep }}
          {{- else }}
          # Status 3 means that the backup is complete but degraded.
          dynamis-server backup create "$REPOSITORY" --from {{ $source }} --password-file /secrets/password --keep-if-full {{ .Values.backup.keepIfFull }} || [ $? -eq 3 ]
          dynamis-server backup verify "$REPOSITORY" --newest
          dynamis-server backup prune "$REPOSITORY" --keep {{ .Values.backup.keep }}
          {{- end }}
      env:
        - name: REPOSITORY
          value: {{ .Values.backup.repository | quote }}
      envFrom:
        - secretRef: { name: {{ .Values.backup.secretName | default (printf "%s-backup" .Release.Name) }} }
      # A backup needs about 512 MiB plus a few times the largest key.
      resources: {{- toYaml .Values.backup.resources | nindent 8 }}
      volumeMounts:
        - { name: secrets, mountPath: /secrets, readOnly: true }
        {{- if .Values.tls.secretName }}
        - { name: tls, mountPath: /tls, readOnly: true }
        {{- end }}
{{- end }}

{{- if and .Values.backup.repository .Values.backup.followSeconds }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-backup
spec:
  # Only one backup can write to a repository at a time.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: {{ .Release.Name }}-backup }
  template:
    {{- include "dynamis.backupPod" . | nindent 4 }}
{{- else if .Values.backup.repository }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  # DynamisBackupOld in alerts.yml expects a backup at least every 26 hours.
  schedule: {{ .Values.backup.schedule | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A retry reuses an interrupted backup's files and replaces damaged ones. It waits until the previous pod has exited.
      backoffLimit: 3
      {{- /* "helm upgrade --reuse-values" does not add new values. */}}
      activeDeadlineSeconds: {{ .Values.backup.deadlineSeconds | default 82800 | int }}
      podReplacementPolicy: Failed
      template:
        {{- include "dynamis.backupPod" . | nindent 8 }}
{{- end }}
