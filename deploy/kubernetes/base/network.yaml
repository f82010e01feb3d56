# Only NoriKV pods may reach the internal ports. Network policies do not affect the kubelet's probes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: norikv}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: norikv}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/name: norikv}}}]
---
# Lists the clients that may reach the gateways. By default, these are all pods in the namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: norikv-clients}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {}}]
      ports: [{port: grpc}, {port: http}]
