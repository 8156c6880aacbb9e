{{- if .Values.backup.repository }}
{{- $source := printf "redis://%s:6379" .Release.Name }}
{{- if .Values.tls.secretName }}
{{- $source = printf "rediss://%s:6380 --sni %[1]s --cacert /tls/ca.crt --cert /tls/tls.crt --key /tls/tls.key" .Release.Name }}
{{- end }}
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
        metadata:
          # With "app: {{ .Release.Name }}", the services and the disruption budget would treat this pod as a node.
          labels: { app: {{ .Release.Name }}-backup }
          {{- with .Values.podAnnotations }}
          annotations: {{ toJson . }}
          {{- end }}
        spec:
          restartPolicy: Never
          {{- include "dynamis.pod" . | nindent 10 }}
          volumes:
            - { name: secrets, secret: { secretName: {{ include "dynamis.secret" . }}, items: [{ key: password, path: password }] } }
            {{- with .Values.tls.secretName }}
            - { name: tls, secret: { secretName: {{ . }} } }
            {{- end }}
          containers:
            - name: backup
              image: {{ .Values.image | quote }}
              {{- include "dynamis.container" . | nindent 14 }}
              command:
                - sh
                - -ec
                - |
                  # Status 3 means that the backup is complete but degraded.
                  dynamis-server backup create "$REPOSITORY" --from {{ $source }} --password-file /secrets/password --keep-if-full {{ .Values.backup.keepIfFull }} || [ $? -eq 3 ]
                  dynamis-server backup verify "$REPOSITORY" --newest
                  dynamis-server backup prune "$REPOSITORY" --keep {{ .Values.backup.keep }}
              env:
                - name: REPOSITORY
                  value: {{ .Values.backup.repository | quote }}
              envFrom:
                - secretRef: { name: {{ .Values.backup.secretName | default (printf "%s-backup" .Release.Name) }} }
              # A backup needs about 512 MiB plus a few times the largest key.
              resources: {{- toYaml .Values.backup.resources | nindent 16 }}
              volumeMounts:
                - { name: secrets, mountPath: /secrets, readOnly: true }
                {{- if .Values.tls.secretName }}
                - { name: tls, mountPath: /tls, readOnly: true }
                {{- end }}
{{- end }}
