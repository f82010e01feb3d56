# For clusters with the Prometheus operator, which defines the kind ServiceMonitor.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [servicemonitor.yaml, network.yaml]
