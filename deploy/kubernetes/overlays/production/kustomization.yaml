# A production cluster with one shardhost per machine, larger volumes and a ServiceMonitor.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../base]
components: [../../components/monitoring]
replicas: [{name: norikv-gateway, count: 3}]
patches:
  - target: {kind: StatefulSet, name: norikv-gossip}
    patch: |
      - op: replace
        path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable
        value: DoNotSchedule
  - target: {kind: StatefulSet, name: norikv-shardhost}
    patch: |
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 200Gi
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity
        value:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: norikv
                  app.kubernetes.io/component: shardhost
