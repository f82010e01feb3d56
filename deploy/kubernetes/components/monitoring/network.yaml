# Lets Prometheus in.  The HTTP port of a gateway also serves /kv, so these pods can read and write
# all keys.  Change the namespace if your Prometheus runs in another one.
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
