# Prometheus configuration for the clusters in deploy/compose. Targets are discovered through the
# gateways. Several gateways are listed in case one is down. A name that does not exist in the
# current setup only causes log messages.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: norikv
    # The labels node_id and role have the same meaning in targets and in metrics.
    honor_labels: true
    tls_config: &tls {ca_file: /etc/norikv/secrets/ca.pem, server_name: norikv}
    # The type is explicit, because Prometheus 2.42 does not apply its default to service discovery.
    authorization: &token {type: Bearer, credentials_file: /etc/norikv/secrets/metrics.token}
    # Only gateways and complete nodes use TLS.
    relabel_configs:
      - {source_labels: [role], regex: "|gateway", target_label: __scheme__, replacement: https}
    http_sd_configs: &gateways
      - &discovery
        url: https://norikv:8080/meta/targets
        refresh_interval: 15s
        tls_config: *tls
        authorization: *token
      - {<<: *discovery, url: "https://gateway0:8080/meta/targets"}
      - {<<: *discovery, url: "https://gateway1:8080/meta/targets"}
      - {<<: *discovery, url: "https://gateway2:8080/meta/targets"}

  # Every gateway returns the usage of all keyspaces. In a large cluster, use the job in
  # keyspaces.yml instead, which has one target. The dashboard's queries have the same interval.
  - job_name: norikv-keyspaces
    metrics_path: /metrics/keyspaces
    scrape_interval: 30s
    scheme: https
    tls_config: *tls
    authorization: *token
    http_sd_configs: *gateways
    relabel_configs:
      - {source_labels: [role], regex: "|gateway", action: keep}
      # The label node_id of these metrics names the node that keeps a counter, and not the target.
      - {regex: node_id|role, action: labeldrop}
