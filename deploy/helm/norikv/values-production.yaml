# A starting point for production. It requires three machines and the Prometheus Operator.
shardhost:
  storage: {size: 200Gi}
  resources:
    requests: {cpu: "1", memory: 1536Mi}
    limits: {memory: 1536Mi}

gateway:
  replicas: 3
  resources:
    requests: {cpu: 500m}

monitoring:
  serviceMonitor: {enabled: true}
  alerts: {enabled: true}
  dashboards: {enabled: true}
