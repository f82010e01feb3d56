# A starting point for production. It requires three machines and the Prometheus Operator.
shardhost:
  requireSeparateMachines: true
  storage: {size: 200Gi}
  settings:
    lsm: {block_cache_bytes: 256MiB, memtable_bytes: 64MiB, write_buffer_total_bytes: 256MiB}
    raft: {entry_cache_bytes: 256MiB}
    watch: {history_bytes: 64MiB}
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 1536Mi}

gateway:
  replicas: 3
  resources:
    requests: {cpu: 500m}

monitoring:
  serviceMonitor: {enabled: true}
  alerts: {enabled: true}
  dashboards: {enabled: true}
