# The shardhosts store the data. They start in parallel, because none of them becomes ready until the
# cluster has bootstrapped.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "norikv.metadata" (list . "-shardhost") | nindent 2 }}
spec:
  replicas: {{ .Values.shardhost.replicas }}
  serviceName: {{ include "norikv.name" . }}-pods
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" (list . "shardhost") | nindent 6 }}
  template:
    {{- include "norikv.serverPod" (list . "shardhost") | nindent 4 }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.shardhost.storage.size }}}}
        {{- with .Values.shardhost.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
---
{{ include "norikv.disruptionBudget" (list . "shardhost") }}
