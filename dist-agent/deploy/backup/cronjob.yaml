# A daily backup of the cluster in ../kubernetes. It needs its own image and a secret: see ../README.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dist-agent-backups
  labels: { app.kubernetes.io/name: dist-agent-backup }
spec:
  accessModes: [ReadWriteOnce]
  # Request room for the backups that are kept, and for two more. With three nodes, each node has all data, so plan
  # with the size of a node's volume for each backup.
  resources: { requests: { storage: 90Gi } }
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dist-agent-backup
  labels: { app.kubernetes.io/name: dist-agent-backup }
spec:
  schedule: "15 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # Without this deadline, a backup that hangs would prevent all later ones.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # This name must differ from that of the nodes. Otherwise, their services would select this pod.
          labels: { app.kubernetes.io/name: dist-agent-backup }
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: dist-agent-backup:0.1.0 # prefix this name with your registry's host
              # The number says how many backups are kept.
              args: [/backups, "7"]
              env:
                - { name: DIST_AGENT_CTL_HTTP, value: "https://dist-agent:8101" }
                - { name: DIST_AGENT_CTL_CA, value: /secret/ca.pem }
                - { name: DIST_AGENT_CTL_TOKEN_FILE, value: /secret/token }
              resources: { requests: { cpu: 100m, memory: 256Mi } }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: secret, mountPath: /secret, readOnly: true }
          volumes:
            - { name: backups, persistentVolumeClaim: { claimName: dist-agent-backups } }
            - { name: secret, secret: { secretName: dist-agent-backup, defaultMode: 0440 } }
