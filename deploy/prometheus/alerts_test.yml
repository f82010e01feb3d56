# promtool test rules deploy/prometheus/alerts_test.yml: each alert fires for the node that it is
# about and for no other.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    name: NorikvProcessDown
    input_series:
      - {series: 'norikv_role_up{job="norikv",node_id="node0",role="admin"}', values: '0x20'}
      - {series: 'norikv_role_up{job="norikv",node_id="node0",role="gateway"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvProcessDown
        exp_alerts:
          - exp_labels: {severity: critical, job: norikv, node_id: node0, role: admin}
            exp_annotations:
              summary: "node0 does not answer: admin"
              action: "Look at its log. Stop no other node until it is back."

  - interval: 1m
    name: NorikvShardWithoutLeader
    input_series:
      - {series: 'cluster_shards{state="unavailable",node_id="node0"}', values: '1x20'}
      - {series: 'cluster_shards{state="healthy",node_id="node0"}', values: '1024x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvShardWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "1 shards have no leader: their keys cannot be read or written"
              action: "`norikvctl status` names them. Start the nodes that are down."

  - interval: 1m
    name: NorikvShardsUnderReplicated
    input_series:
      - {series: 'cluster_shards{state="under_replicated",node_id="node0"}', values: '342x40'}
      - {series: 'cluster_shards{state="under_replicated",node_id="node1"}', values: '0x40'}
    alert_rule_test:
      - eval_time: 1m
        alertname: NorikvShardsUnderReplicated
      - eval_time: 15m
        alertname: NorikvShardsUnderReplicated
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "342 shards have fewer following replicas than expected"
              action: "`norikvctl status` names the nodes. Run `norikvctl ok-to-stop` before you stop any node."

  - interval: 1m
    name: NorikvReplicationUnknown
    input_series:
      - {series: 'cluster_shards{state="unknown",node_id="node0"}', values: '5x40'}
      - {series: 'cluster_shards{state="unknown",node_id="node1"}', values: '0x40'}
    alert_rule_test:
      - eval_time: 1m
        alertname: NorikvReplicationUnknown
      - eval_time: 35m
        alertname: NorikvReplicationUnknown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the replication state of 5 shards is unknown"
              action: "Finish the upgrade if one is in progress. Otherwise, see `norikvctl status`."

  - interval: 1m
    name: NorikvLinkDown
    input_series:
      - {series: 'cluster_links_down{node_id="node0"}', values: '2x40'}
      - {series: 'cluster_links_down{node_id="node1"}', values: '0x40'}
    alert_rule_test:
      - eval_time: 1m
        alertname: NorikvLinkDown
      - eval_time: 5m
        alertname: NorikvLinkDown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "2 pairs of running nodes have no working link"
              action: "`norikvctl status` names the nodes. Check the firewall and the MTU between them."

  - interval: 1m
    name: NorikvGatewayRelaying
    input_series:
      - {series: 'gateway_shardhosts_relayed{node_id="node0"}', values: '2x40'}
      - {series: 'gateway_shardhosts_relayed{node_id="node1"}', values: '1x2 0x38'}
    alert_rule_test:
      - eval_time: 2m
        alertname: NorikvGatewayRelaying
      - eval_time: 10m
        alertname: NorikvGatewayRelaying
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "node0 reaches 2 nodes only through other nodes"
              action: "The gateway's log names the nodes. Check the firewall and the MTU between them."

  - interval: 1m
    name: NorikvClockOffset
    input_series:
      - {series: 'shardhost_clock_offset_seconds{node_id="node0",peer="node1"}', values: '0.2x40'}
      - {series: 'shardhost_clock_offset_seconds{node_id="node0",peer="node2"}', values: '7200x40'}
      - {series: 'shardhost_clock_offset_seconds{node_id="node1",peer="node0"}', values: '-0.2x40'}
      - {series: 'shardhost_clock_offset_seconds{node_id="node1",peer="node2"}', values: '7200x40'}
      - {series: 'shardhost_clock_offset_seconds{node_id="node2",peer="node0"}', values: '-7200x40'}
      - {series: 'shardhost_clock_offset_seconds{node_id="node2",peer="node1"}', values: '-7200x40'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvClockOffset
      - eval_time: 10m
        alertname: NorikvClockOffset
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node2}
            exp_annotations:
              summary: "the clock of node2 differs from most other nodes by more than a second"
              action: Check time synchronization on that node. It is safe to set the clock while the node runs.

  - interval: 1m
    name: NorikvNodeMissing
    input_series:
      - {series: 'cluster_absent_nodes{node_id="node0"}', values: '0x10 1x20'}
      - {series: 'cluster_absent_nodes{node_id="node1"}', values: '0x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvNodeMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "nodes that do not answer the others: 1"
              action: "`norikvctl nodes` names them. Start them. What is gone for good, `norikvctl remove` removes."

  - interval: 1m
    name: NorikvShardCorrupt
    input_series:
      - {series: 'shardhost_quarantined_shards{node_id="node0"}', values: '2x20'}
      - {series: 'shardhost_quarantined_shards{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvShardCorrupt
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "2 shards of node0 are damaged"
              action: "Stop no other node. Check the disk. A cluster restores them from other replicas."

  - interval: 1m
    name: NorikvStoreFenced
    input_series:
      - {series: 'shardhost_store_fenced{node_id="node0"}', values: '1x20'}
      - {series: 'shardhost_store_fenced{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvStoreFenced
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "node0 is fenced because its disk was rolled back or cloned"
              action: If ok-to-stop allows it, restart with an empty data directory.

  - interval: 1m
    name: NorikvDiskFull
    input_series:
      - {series: 'shardhost_leader_penalty{node_id="node0"}', values: '10000x20'}
      - {series: 'shardhost_leader_penalty{node_id="node1"}', values: '101000x20'} # it hangs
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "the disk of node0 is full: it takes no more puts"
              action: "Enlarge it, or delete keys. Puts go on as long as most nodes have room."

  - interval: 1m
    name: NorikvDiskFillsUp
    input_series:
      - {series: 'disk_free_bytes{node_id="node0"}', values: '100000-100x500'}
      - {series: 'disk_free_bytes{node_id="node1"}', values: '100000x500'}
    alert_rule_test:
      - eval_time: 7h
        alertname: NorikvDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the disk of node0 will be full within a day"
              action: "Enlarge the disk, or add nodes."

  - interval: 1m
    name: NorikvDiskStalled
    input_series:
      - {series: 'shardhost_disk_stalled{node_id="node0"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvDiskStalled
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "the disk of node0 hangs"
              action: "Check the disk and the kernel's log of that machine."

  - interval: 1m
    name: NorikvNodeSlow
    input_series:
      - {series: 'shardhost_leader_penalty{node_id="node0"}', values: '1002x20'}
      - {series: 'shardhost_leader_penalty{node_id="node1"}', values: '2x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvNodeSlow
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the disk or the processors of node0 are too slow"
              action: "Other nodes lead its shards if they are better off. Find out what keeps it busy."

  - interval: 1m
    name: NorikvWritesDeferred
    input_series:
      - {series: 'shardhost_deferred_writes{node_id="node0"}', values: '5x20'}
      - {series: 'shardhost_deferred_writes{node_id="node1"}', values: '5 0 5 0 5 0 5 0 5 0 5 0 5 0 5 0'}
    alert_rule_test:
      - eval_time: 12m
        alertname: NorikvWritesDeferred
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "node0 slows writes down: compaction does not keep up"
              action: "Write less, use a faster disk, or add nodes."

  - interval: 1m
    name: NorikvRequestsFail
    input_series:
      - {series: 'kv_requests_total{status="success"}', values: '0+90x20'}
      - {series: 'kv_requests_total{status="timeout"}', values: '0+10x20'}
    alert_rule_test:
      - eval_time: 15m
        alertname: NorikvRequestsFail
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "10% of all requests fail"
              action: "The dashboard \"NoriKV overview\" shows with which status."

  - interval: 1m
    name: NorikvLeadersChange
    input_series:
      - {series: 'raft_leader_changes_total{node_id="node0",shard_id="3"}', values: '0+1x30'}
      - {series: 'raft_leader_changes_total{node_id="node1",shard_id="3"}', values: '0 2 4 6 8 8+0x26'} # an upgrade
    alert_rule_test:
      - {eval_time: 6m, alertname: NorikvLeadersChange, exp_alerts: []}
      - eval_time: 18m
        alertname: NorikvLeadersChange
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "shards on node0 change their leader again and again"
              action: "Look for packet loss, a slow disk or a shortage of CPU time."

  - interval: 1m
    name: NorikvNetworkLatencyHigh
    input_series:
      - {series: 'shardhost_peer_round_trip_seconds{node_id="node0"}', values: '0.8+0x20'}
      - {series: 'shardhost_peer_round_trip_seconds{node_id="node1"}', values: '0.5+0x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: NorikvNetworkLatencyHigh, exp_alerts: []}
      - eval_time: 11m
        alertname: NorikvNetworkLatencyHigh
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the round-trip time from node0 to another node exceeds 600 ms"
              action: "Check the network path between the nodes. See networks.md."

  - interval: 1m
    name: NorikvReplicationLinkSaturated
    input_series:
      - {series: 'shardhost_peer_queued_bytes{node_id="node0"}', values: '500000+0x20'}
      - {series: 'shardhost_peer_queued_bytes{node_id="node1"}', values: '9000+0x4 0 9000+0x14'}
    alert_rule_test:
      - {eval_time: 5m, alertname: NorikvReplicationLinkSaturated, exp_alerts: []}
      - eval_time: 11m
        alertname: NorikvReplicationLinkSaturated
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "replication from node0 is limited by network bandwidth"
              action: "Reduce the write rate or add bandwidth. See networks.md."

  - interval: 1m
    name: NorikvFilesRunOut
    input_series:
      - {series: 'process_open_fds{job="norikv",node_id="node0",role="gateway"}', values: '90x20'}
      - {series: 'process_max_fds{job="norikv",node_id="node0",role="gateway"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvFilesRunOut
        exp_alerts:
          - exp_labels: {severity: warning, job: norikv, node_id: node0, role: gateway}
            exp_annotations:
              summary: "gateway of node0 has few open files left"
              action: "Raise its limit of open files (LimitNOFILE, ulimit -n)."

  - interval: 1m
    name: NorikvRoleMissing
    input_series:
      - {series: 'norikv_build_info{role="shardhost"}', values: '1x20'}
      - {series: 'norikv_build_info{role="gossip"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvRoleMissing
        exp_alerts:
          - exp_labels: {severity: critical, role: gateway}
            exp_annotations:
              summary: "no gateway process answers"
              action: "Start them. If they run, Prometheus does not find or reach them."

  - interval: 1m
    name: NorikvBackupTargetDegraded
    input_series:
      - {series: 'backup_target_degraded{node_id="n0"}', values: '0 1 1 0x2 1x10'}
      - {series: 'backup_target_degraded{node_id="n1"}', values: '0x16'}
    alert_rule_test:
      - {eval_time: 3m, alertname: NorikvBackupTargetDegraded, exp_alerts: []}
      - eval_time: 12m
        alertname: NorikvBackupTargetDegraded
        exp_alerts:
          - exp_labels: {severity: warning, node_id: n0}
            exp_annotations:
              summary: the backup target of n0 is failing or not responding
              action: "Run `norikvctl backup list` and `norikvctl operations` to see the error, then check the mount or the S3 server."

  - interval: 1m
    name: NorikvBackupOld
    input_series:
      - {series: 'backup_age_seconds{node_id="node0"}', values: '93000+60x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: NorikvBackupOld, exp_alerts: []}
      - eval_time: 30m
        alertname: NorikvBackupOld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the last good backup is 1d 2h 20m 0s old"
              action: "See `norikvctl backup schedule` and `norikvctl operations`."

  - interval: 1m
    name: NorikvBackupMissing
    input_series:
      - {series: 'backup_age_seconds{node_id="n0"}', values: '60+60x10 stale'}
      - {series: 'backup_age_seconds{node_id="n1"}', values: '_x12 60+60x30 stale'}
    alert_rule_test:
      - {eval_time: 40m, alertname: NorikvBackupMissing, exp_alerts: []}
      - eval_time: 65m
        alertname: NorikvBackupMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: there was a good backup, and now none is known
              action: "See `norikvctl backup list`; is an admin process running?"

  - interval: 1m
    name: NorikvBackupSecondWriter
    input_series:
      - {series: 'backup_deletion_suspended{node_id="n0"}', values: '0x5 1x5'}
      - {series: 'backup_deletion_suspended{node_id="n1"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvBackupSecondWriter
      - eval_time: 10m
        alertname: NorikvBackupSecondWriter
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: a copy of this cluster has used the same backup directory, so deletion is suspended
              action: See "Cloned clusters" in deploy/backups.md, then run `norikvctl backup resume-deletion`.

  - interval: 1m
    name: NorikvBackupFails
    input_series:
      - {series: 'admin_operations_total{operation="verify",result="failed"}', values: '0x5 1x5'}
      - {series: 'admin_operations_total{operation="backup",result="done"}', values: '0x5 1x5'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvBackupFails
        exp_alerts:
          - exp_labels: {severity: warning, operation: verify}
            exp_annotations:
              summary: "a verify has failed"
              action: "`norikvctl operations` says why."

  - interval: 1m
    name: NorikvInsecureListener
    input_series:
      - {series: 'norikv_insecure_listener{reason="bus"}', values: '0x20'}
      - {series: 'norikv_insecure_listener{reason="anonymous"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvInsecureListener
        exp_alerts:
          - exp_labels: {severity: warning, reason: anonymous}
            exp_annotations:
              summary: "other machines can reach ports that are open: anonymous"
              action: See deploy/security.md.

  - interval: 1m
    name: NorikvPeerRejected
    input_series:
      - {series: 'norikv_bus_identity_rejections_total{node_id="n0",reason="wrong_cluster"}', values: '0+60x20'}
      - {series: 'norikv_bus_identity_rejections_total{node_id="n1",reason="wrong_receiver"}', values: '0x15 9x5'}
      - {series: 'norikv_bus_identity_rejections_total{node_id="n2",reason="not_joined"}', values: '0+60x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvPeerRejected
        exp_alerts:
          - exp_labels: {severity: warning, node_id: n0, reason: wrong_cluster}
            exp_annotations:
              summary: "n0 is rejecting messages because of their identity (wrong_cluster)"
              action: Search its log for "rejected peer", and see "Rejected peers" in deploy/README.md.

  - interval: 1m
    name: NorikvCertificateExpires
    input_series:
      - {series: 'tls_certificate_days_left{file="cert_file"}', values: '13x20'}
      - {series: 'tls_certificate_days_left{file="client_ca_file"}', values: '14x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, file: cert_file}
            exp_annotations:
              summary: "a certificate in tls.cert_file expires in 13 days"
              action: Replace the file; no restart is needed.

  - interval: 1m
    name: NorikvSettingsMismatch
    input_series:
      - {series: 'shardhost_mismatched_settings{node_id="n0"}', values: '0x20'}
      - {series: 'shardhost_mismatched_settings{node_id="n1"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvSettingsMismatch
        exp_alerts:
          - exp_labels: {severity: warning, node_id: n1}
            exp_annotations:
              summary: "the configuration of n1 differs from the cluster-wide settings"
              action: Its log names the settings. See "Cluster-wide settings" in deploy/README.md.

  - interval: 1m
    name: NorikvCertificateUnusable
    input_series:
      - {series: 'tls_files_unusable{node_id="n0"}', values: '0x20'}
      - {series: 'tls_files_unusable{node_id="n1"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvCertificateUnusable
        exp_alerts:
          - exp_labels: {severity: warning, node_id: n1}
            exp_annotations:
              summary: "n1 cannot use its TLS files, and would not start again"
              action: Its log says why.
