# The ports between processes have no authentication, so only pods of NoriKV may reach them.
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
# There is no access control yet: name here who may read and write.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: norikv-clients}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/component: gateway}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {}}] # all pods of this namespace
      ports: [{port: grpc}, {port: http}]
