# A new cluster is bootstrapped only if all shardhosts are empty. With a lower number, new or wiped
# shardhosts could bootstrap a second cluster while the others are offline, because recreated gossip
# pods have no record of the cluster. The number is kept out of the pod template, so that scaling does
# not restart the pods. A container reads the current value each time it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "norikv.metadata" (list . "-bootstrap") | nindent 2 }}
data:
  expect: {{ int .Values.shardhost.replicas | quote }}
---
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
