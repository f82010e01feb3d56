{{- $name := include "norikv.name" . -}}
{{- $replicas := include "norikv.gossipReplicas" . | int -}}
# Gossip discovers the processes and detects failures. It needs no volume, and uses a StatefulSet
# only to get stable pod names.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "norikv.metadata" (list . "-gossip") | nindent 2 }}
spec:
  replicas: {{ $replicas }}
  serviceName: {{ $name }}-pods
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" (list . "gossip") | nindent 6 }}
  template:
    {{- include "norikv.serverPod" (list . "gossip") | nindent 4 }}
---
{{ include "norikv.disruptionBudget" (list . "gossip") }}
{{- range until $replicas }}
---
# Each seed is a Service for one gossip pod, so its DNS record exists before any pod starts and never
# changes. The records of a headless Service follow the pods, and DNS caches return missing or
# obsolete records for up to 30 seconds.
apiVersion: v1
kind: Service
metadata:
  {{- include "norikv.metadata" (list $ (print "-seed-" .)) | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "norikv.componentSelector" (list $ "gossip") | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-gossip-{{ . }}
  ports:
    - {name: swim, port: 7447, targetPort: swim, protocol: UDP}
    - {name: bus, port: 7500, targetPort: bus}
{{- end }}
