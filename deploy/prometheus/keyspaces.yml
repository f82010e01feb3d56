# The job norikv-keyspaces of prometheus.yml with a single target. Add it to the scrape_configs of
# your configuration.
scrape_configs:
  - job_name: norikv-keyspaces
    metrics_path: /metrics/keyspaces
    scrape_interval: 30s
    # The label node_id names the node that keeps a counter, and not the target.
    honor_labels: true
    scheme: https
    tls_config: {ca_file: /etc/norikv/secrets/ca.pem, server_name: norikv}
    # The metrics token, or that of a tenant for only its own keyspace.
    authorization: {type: Bearer, credentials_file: /etc/norikv/secrets/metrics.token}
    # Every gateway returns the whole cluster, so one target is enough, preferably a load balancer.
    static_configs:
      - targets: ["norikv:8080"]
