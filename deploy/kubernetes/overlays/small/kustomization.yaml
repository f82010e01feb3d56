# An evaluation cluster with small volumes and caches. All pods may run on one machine.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
configMapGenerator:
  - name: norikv
    behavior: merge
    literals:
      - NORIKV_LSM_WRITE_BUFFER_TOTAL_BYTES=64MiB
      - NORIKV_LSM_MEMTABLE_BYTES=16MiB
      - NORIKV_LSM_BLOCK_CACHE_BYTES=64MiB
      - NORIKV_RAFT_SNAPSHOT_LOG_BYTES=64MiB
      - NORIKV_WATCH_HISTORY_BYTES=16MiB
patches:
  - target: {kind: StatefulSet, name: norikv-shardhost}
    patch: |
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 2Gi}
      - {op: replace, path: /spec/template/spec/containers/0/resources/requests/memory, value: 256Mi}
      - {op: replace, path: /spec/template/spec/containers/0/resources/limits/memory, value: 768Mi}
