# Selects all processes, including those that are not ready, because their metrics show the cause.
apiVersion: v1
kind: Service
metadata:
  name: norikv-metrics
  labels: {app.kubernetes.io/name: norikv, app.kubernetes.io/component: metrics}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: norikv}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: norikv
  labels: {app.kubernetes.io/name: norikv}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: norikv, app.kubernetes.io/component: metrics}}
  # The alert rules expect job="norikv".
  jobLabel: app.kubernetes.io/name
  endpoints:
    - port: http
      path: /metrics
      # The labels node_id and role have the same meaning in targets and in metrics.
      honorLabels: true
      tlsConfig: {ca: {secret: {name: norikv, key: ca.pem}}, serverName: norikv}
      relabelings:
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: gateway
          targetLabel: __scheme__
          replacement: https
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: node_id
        - sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          targetLabel: role
