# Allows Prometheus to reach the HTTP ports. On a gateway, that port also serves /kv, which requires
# a token. Change the namespace if your Prometheus runs elsewhere.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: norikv-metrics
  labels: {app.kubernetes.io/name: norikv}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: norikv}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
          podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
      ports: [{port: http}]
