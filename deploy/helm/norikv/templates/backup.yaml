{{- with .Values.backup }}
{{- if .volume.enabled }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "norikv.metadata" (list $ "-backups") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: {{ .volume.size }}}}
  {{- with .volume.className }}
  storageClassName: {{ quote . }}
  {{- end }}
{{- end }}
{{- if .schedule }}
{{- /* The timeout allows for a cluster that is still starting. */}}
{{- $arguments := list "backup" "schedule" "set" "helm" .schedule "--keep-last" (int .keepLast | toString) "--timeout" "4m" }}
---
{{ include "norikv.hookJob" (list $ "backup-schedule" "post-install,post-upgrade,post-rollback" $arguments) }}
{{- end }}
{{- end }}
