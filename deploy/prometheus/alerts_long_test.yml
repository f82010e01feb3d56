# Checks the alerts that wait for a day or longer, which would be slow to evaluate every minute.
# Run: promtool test rules deploy/prometheus/alerts_long_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1h

tests:
  - interval: 1h
    name: NorikvClusterVersionHeld
    input_series:
      - {series: 'shardhost_cluster_version_held{node_id="node0"}', values: '1x170'}
    alert_rule_test:
      - eval_time: 2d
        alertname: NorikvClusterVersionHeld
      - eval_time: 169h
        alertname: NorikvClusterVersionHeld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the cluster version has been held for a week"
              action: "Run norikvctl cluster-version release if the trial period is over."
              runbook: deploy/docs/troubleshooting.md#an-upgrade-is-not-finalized

  - interval: 1h
    name: NorikvUpgradeUnfinished
    input_series:
      - {series: 'shardhost_upgrade_pending{node_id="node0"}', values: '1x53'}
      - {series: 'shardhost_cluster_version_held{node_id="node0"}', values: '1x26 0x26'}
    alert_rule_test:
      - eval_time: 25h
        alertname: NorikvUpgradeUnfinished
      - eval_time: 52h
        alertname: NorikvUpgradeUnfinished
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the cluster version has not advanced a day after the start of an upgrade"
              action: "Upgrade the remaining nodes, and start or remove the nodes that are down."
              runbook: deploy/docs/troubleshooting.md#an-upgrade-is-not-finalized
