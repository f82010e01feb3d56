# A cluster of three nodes, a pod for each role.  Use it through an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [gossip.yaml, shardhost.yaml, gateway.yaml, admin.yaml, network.yaml]
# The image of all pods.  Write here where you have pushed it.
images: [{name: norikv-server, newName: registry.example/norikv-server, newTag: 0.7.0}]
labels:
  - pairs: {app.kubernetes.io/name: norikv}
    includeSelectors: true
# Settings of all processes, as environment.  A change restarts them one after the other.
configMapGenerator:
  - name: norikv
    literals:
      - NORIKV_CLUSTER_SEED_NODES=norikv-gossip:7447
      # How many shardhosts found the cluster together.  It keeps this value when more are added.
      - NORIKV_CLUSTER_BOOTSTRAP_EXPECT=3
      - NORIKV_BUS_PORT=7500 # gossip; shardhosts have 7501
      - NORIKV_CLUSTER_SECRET_FILE=/etc/norikv/secrets/cluster.secret # ../make-secret
      - NORIKV_AUTH_REQUIRED=true
      # Ready ends at once, service after this: balancers need the time to notice.
      - NORIKV_SERVER_STOP_DELAY_MS=10000
      # New gateways get their part of the clients within minutes.
      - NORIKV_LIMITS_CONNECTION_AGE_MS=300000
