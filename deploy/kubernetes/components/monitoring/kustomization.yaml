# Requires the Prometheus Operator, which defines the ServiceMonitor resource.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [servicemonitor.yaml, network.yaml]
