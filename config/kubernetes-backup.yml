# Generated from the Helm chart by config/helm/generate.
#
# Backs up the cluster of kubernetes.yml to S3 every day, verifies the new backup, and then deletes old ones. Set the
# image and the repository in your copy of this file. For a provider other than AWS, add AWS_ENDPOINT to the secret.
#
#   kubectl create secret generic dynamis-backup --from-literal=AWS_REGION=… \
#     --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=…
#   kubectl apply -f kubernetes-backup.yml
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dynamis-backup
spec:
  # DynamisBackupOld in alerts.yml expects a backup at least every 26 hours.
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A retry reuses an interrupted backup's files and replaces damaged ones. It waits until the previous pod has exited.
      backoffLimit: 3
      activeDeadlineSeconds: 82800
      podReplacementPolicy: Failed
      template:
        metadata:
          # With "app: dynamis", the services and the disruption budget would treat this pod as a node.
          labels: { app: dynamis-backup }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            runAsNonRoot: true
            runAsUser: 999
            seccompProfile:
              type: RuntimeDefault
          volumes:
            - { name: secrets, secret: { secretName: dynamis, items: [{ key: password, path: password }] } }
          containers:
            - name: backup
              image: "dynamis"
              securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
              command:
                - sh
                - -ec
                - |
                  # Status 3 means that the backup is complete but degraded.
                  dynamis-server backup create "$REPOSITORY" --from redis://dynamis:6379 --password-file /secrets/password --keep-if-full 2 || [ $? -eq 3 ]
                  dynamis-server backup verify "$REPOSITORY" --newest
                  dynamis-server backup prune "$REPOSITORY" --keep 30
              env:
                - name: REPOSITORY
                  value: "s3://my-bucket/dynamis"
              envFrom:
                - secretRef: { name: dynamis-backup }
              # A backup needs about 512 MiB plus a few times the largest key.
              resources:
                limits:
                  memory: 2Gi
                requests:
                  cpu: 100m
                  memory: 512Mi
              volumeMounts:
                - { name: secrets, mountPath: /secrets, readOnly: true }
