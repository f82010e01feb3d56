# The admin process moves replicas and runs backups. Reads and writes do not depend on it.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "norikv.metadata" (list . "-admin") | nindent 2 }}
spec:
  replicas: 1
  # The old pod stops first, because a backup volume can be attached to only one machine.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" (list . "admin") | nindent 6 }}
  template:
    {{- include "norikv.serverPod" (list . "admin") | nindent 4 }}
{{- if and .Values.backup.s3.url (not .Values.backup.s3.existingSecret) }}
---
# The admin pod exchanges a token of this account for S3 credentials. The account has no permissions
# in Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "norikv.metadata" (list . "-admin") | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
