# A three-node cluster with separate pods for each role. Apply it through an overlay.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [gossip.yaml, shardhost.yaml, gateway.yaml, admin.yaml, network.yaml]
# All pods use this image. Set newName to the location in your registry.
images: [{name: norikv-server, newName: registry.example/norikv-server, newTag: 0.8.3}]
labels:
  - pairs: {app.kubernetes.io/name: norikv}
    includeSelectors: true
# These environment variables apply to all processes. A change triggers a rolling restart.
configMapGenerator:
  - name: norikv
    literals:
      - NORIKV_CLUSTER_SEED_NODES=norikv-gossip:7447
      # The number of shardhosts that bootstrap the cluster. Do not change it when you scale up.
      - NORIKV_CLUSTER_BOOTSTRAP_EXPECT=3
      # Gossip uses port 7500, shardhosts use 7501, and admin uses 7502.
      - NORIKV_BUS_PORT=7500
      # ../make-secret creates this file.
      - NORIKV_CLUSTER_SECRET_FILE=/etc/norikv/secrets/cluster.secret
      - NORIKV_AUTH_REQUIRED=true
      # A terminating gateway keeps serving until load balancers have removed it.
      - NORIKV_SERVER_STOP_DELAY_MS=10000
      # Clients reconnect periodically, so that new gateways receive a share of the load.
      - NORIKV_LIMITS_CONNECTION_AGE_MS=300000
