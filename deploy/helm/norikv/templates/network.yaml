# This Service governs the StatefulSets and lists the targets for Prometheus. It includes pods that
# are not ready, because their metrics show the cause.
apiVersion: v1
kind: Service
metadata:
  {{- include "norikv.metadata" (list . "-pods") | nindent 2 }}
    app.kubernetes.io/component: pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "norikv.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8080, targetPort: http}
{{- if .Values.networkPolicy.enabled }}
---
# Only the release's pods may reach the internal ports. The policy does not affect the kubelet's probes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "norikv.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "norikv.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "norikv.selector" . | nindent 14 }}
    {{- if .Values.monitoring.serviceMonitor.enabled }}
    - from: {{ toJson .Values.networkPolicy.monitoring }}
      ports: [{port: http}]
    {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "norikv.metadata" (list . "-clients") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "norikv.componentSelector" (list . "gateway") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from: {{ toJson .Values.networkPolicy.clients }}
      ports: [{port: grpc}, {port: http}]
{{- end }}
