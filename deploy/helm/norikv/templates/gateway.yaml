# The gateways serve the clients.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "norikv.metadata" (list . "-gateway") | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "norikv.componentSelector" (list . "gateway") | nindent 6 }}
  template:
    {{- include "norikv.serverPod" (list . "gateway") | nindent 4 }}
---
{{ include "norikv.disruptionBudget" (list . "gateway") }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "norikv.metadata" (list . "") | nindent 2 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  selector:
    {{- include "norikv.componentSelector" (list . "gateway") | nindent 4 }}
  ports:
    - {name: grpc, port: 7447, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
