# Only pods of NoriKV have a reason to reach the ports between processes.
# Policies do not apply to the probes of the kubelet.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: norikv}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: norikv}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/name: norikv}}}]
---
# Name here who may reach the gateways.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: norikv-clients}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {}}] # all pods of this namespace
      ports: [{port: grpc}, {port: http}]
