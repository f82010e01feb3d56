# Prometheus beside a cluster that deploy/compose runs.  The cluster itself says whom to scrape: any
# gateway or gossip process knows all.  Several are asked, so that one may be down; a name that does
# not exist here costs a line in the log.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: norikv
    honor_labels: true # node_id and role mean the same on both sides
    tls_config: &tls {ca_file: /etc/norikv/secrets/ca.pem, server_name: norikv}
    relabel_configs: # gateways and whole nodes have TLS
      - {source_labels: [role], regex: "|gateway", target_label: __scheme__, replacement: https}
    http_sd_configs:
      - {url: "https://norikv:8080/meta/targets", refresh_interval: 15s, tls_config: *tls}
      - {url: "https://gateway0:8080/meta/targets", refresh_interval: 15s, tls_config: *tls}
      - {url: "https://gateway1:8080/meta/targets", refresh_interval: 15s, tls_config: *tls}
      - {url: "https://gateway2:8080/meta/targets", refresh_interval: 15s, tls_config: *tls}
