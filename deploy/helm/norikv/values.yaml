# The defaults create a secured cluster of three shardhosts on three machines. For a trial on one
# two-core machine, set shardhost.requireSeparateMachines to false.
# See values-production.yaml for a larger cluster, and "Run in Kubernetes" in the manual.

image:
  # The image that the target "server" of the Dockerfile builds, without a tag. All pods use it.
  repository: norikv-server
  # If empty, the chart's appVersion is used.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets with registry credentials.
  pullSecrets: []

# NoriKV settings for all processes, nested as in norikv.yaml. Each role also has its own settings,
# which take precedence. If this file has a default for a setting under a role, change the setting
# there, because the chart rejects a different value here. A change restarts only the pods that it
# affects.
settings: {}

# Disables TLS and tokens for clients and for metrics. Use it only for development, or on a trusted
# network with SDKs that support neither. Traffic between the pods remains encrypted.
plaintext: false

auth:
  # A Secret with the keys cluster.secret, admin.token and metrics.token. If empty, the chart
  # generates the Secret.
  existingSecret: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. If this value is empty and cert-manager is
  # disabled, the chart generates a certificate authority and a certificate.
  existingSecret: ""
  certManager:
    enabled: false
    # The issuer must provide ca.crt, as CA and Vault issuers do.
    issuerRef: {name: "", kind: Issuer}
  # Additional DNS names and IP addresses at which clients reach the gateways.
  extraNames: []
  extraAddresses: []

zones:
  # Spreads the shardhosts evenly over the zones, and the replicas of each shard over the zones of
  # the shardhosts. Requires Kubernetes 1.35, or 1.34 with the feature gate
  # PodTopologyLabelsAdmission.
  enabled: false

# No role has a CPU limit, because a throttled process misses heartbeats.
shardhost:
  # Decommission the shardhosts with the highest ordinals before you lower this value.
  replicas: 3
  # Allows at most one shardhost per machine. Disable it only for a trial, because the loss of a
  # machine with several replicas of a shard can lose data.
  requireSeparateMachines: true
  # How long a terminating shardhost waits for `norikvctl ok-to-stop` to succeed before it stops
  # anyway. The shardhost also waits while the check fails with an error.
  stopTimeoutSeconds: 900
  # Kubernetes does not allow these values to change after the installation.
  storage:
    size: 8Gi
    # If empty, the default storage class is used.
    className: ""
  settings: {}
  # Every process fits its caches, buffers and queues into the memory limit of its container.
  resources:
    requests: {cpu: 200m, memory: 256Mi}
    limits: {memory: 768Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

gateway:
  replicas: 2
  settings:
    # A terminating gateway keeps serving until load balancers have removed it.
    server: {stop_delay_ms: 10000}
    # Clients reconnect periodically, so that new gateways receive a share of the load.
    limits: {connection_age_ms: 300000}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 768Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

gossip:
  settings: {}
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

admin:
  settings: {}
  resources:
    requests: {cpu: 25m, memory: 64Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# The Service through which clients reach the gateways.
service:
  type: ClusterIP
  # With "Cluster", a NodePort or LoadBalancer Service hides the addresses of external clients from
  # networkPolicy.clients. "Local" preserves the addresses.
  externalTrafficPolicy: Cluster
  annotations: {}

networkPolicy:
  enabled: true
  # The NetworkPolicy peers that may connect to the gateways. The default is the same namespace.
  clients:
    - podSelector: {}
  # The peers that may scrape metrics if the ServiceMonitor is enabled.
  monitoring:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}

# Configure either a volume or S3. Without a target, the cluster rejects backup requests.
backup:
  volume:
    enabled: false
    size: 50Gi
    className: ""
  s3:
    # The location, as s3://BUCKET/PREFIX.
    url: ""
    # If empty, the AWS endpoint of the region is used.
    endpoint: ""
    region: us-east-1
    # A Secret whose key "ca.crt" has the certificate authorities of a private S3 server.
    existingCaSecret: ""
    # Set one of existingSecret, roleArn and containerCredentialsUrl.
    #
    # A Secret whose key "credentials" is an AWS credentials file, or has the access key ID, the secret
    # key and an optional session token on separate lines.
    existingSecret: ""
    # The IAM role that the admin pod's service account assumes, and the Security Token Service that
    # grants it, such as https://sts.us-east-1.amazonaws.com.
    roleArn: ""
    stsEndpoint: ""
    # The URL of the EKS Pod Identity Agent.
    containerCredentialsUrl: ""
  # A Secret whose key "keys" has the keys that encrypt the backups, one per line. Store a copy
  # outside Kubernetes, because the backups cannot be restored without it. If empty, backups are not
  # encrypted.
  existingKeySecret: ""
  # A cron expression in UTC, such as "30 2 * * *". The chart names the schedule "helm".
  schedule: ""
  # The number of scheduled backups to retain.
  keepLast: 7

tenants:
  # The keyspaces and users that each installation and upgrade passes to "norikvctl apply".
  keyspaces: {}
  users: {}
  # A Secret whose keys are the files that token_file and issuer_file name.
  existingSecret: ""

monitoring:
  # The ServiceMonitor and the alert rules require the Prometheus Operator.
  serviceMonitor:
    enabled: false
    labels: {}
  alerts:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboards:
    enabled: false
    labels: {grafana_dashboard: "1"}
    # The UID of the Prometheus data source in Grafana.
    datasourceUid: prometheus
