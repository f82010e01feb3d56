# What an operator should know, each with the next step.  deploy/README.md has more on each.
# Tests: promtool test rules deploy/prometheus/alerts_test.yml
groups:
  - name: norikv
    rules:
      - alert: NorikvProcessDown
        expr: up{job="norikv"} == 0 or norikv_role_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} does not answer: {{ or $labels.role `the whole node` }}"
          action: Look at its log. Stop no other node until it is back.

      # Service discovery drops pods that are deleted or pending, so `up` does not tell of them.
      - alert: NorikvRoleMissing
        expr: >-
          absent(norikv_build_info{role="gateway"}) or absent(norikv_build_info{role="shardhost"})
          or absent(norikv_build_info{role="gossip"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no {{ $labels.role }} process answers"
          action: Start them. If they run, Prometheus does not find or reach them.

      - alert: NorikvShardWithoutLeader
        expr: max(cluster_shards{state="unavailable"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards have no leader: their keys cannot be read or written"
          action: "`norikvctl status` names them. Start the nodes that are down."

      - alert: NorikvShardsUnderReplicated
        expr: max(cluster_shards{state="under_replicated"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards have fewer following replicas than expected"
          action: "`norikvctl status` names the nodes. Run `norikvctl ok-to-stop` before you stop any node."

      - alert: NorikvReplicationUnknown
        expr: max(cluster_shards{state="unknown"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the replication state of {{ $value }} shards is unknown"
          action: "Finish the upgrade if one is in progress. Otherwise, see `norikvctl status`."

      - alert: NorikvLinkDown
        expr: max(cluster_links_down) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pairs of running nodes have no working link"
          action: "`norikvctl status` names the nodes. Check the firewall and the MTU between them."

      - alert: NorikvGatewayRelaying
        expr: gateway_shardhosts_relayed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} reaches {{ $value }} nodes only through other nodes"
          action: "The gateway's log names the nodes. Check the firewall and the MTU between them."

      # A node is named if it disagrees with most of its peers, so correct nodes are not reported.
      - alert: NorikvClockOffset
        expr: avg without (peer) (abs(shardhost_clock_offset_seconds) > bool 1) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.node_id }} differs from most other nodes by more than a second"
          action: Check time synchronization on that node. It is safe to set the clock while the node runs.

      - alert: NorikvNodeMissing
        expr: max(cluster_absent_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "nodes that do not answer the others: {{ $value }}"
          action: "`norikvctl nodes` names them. Start them. What is gone for good, `norikvctl remove` removes."

      - alert: NorikvShardCorrupt
        expr: shardhost_quarantined_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.node_id }} are damaged"
          action: Stop no other node. Check the disk. A cluster restores them from other replicas.

      - alert: NorikvStoreFenced
        expr: shardhost_store_fenced > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} is fenced because its disk was rolled back or cloned"
          action: If ok-to-stop allows it, restart with an empty data directory.

      - alert: NorikvDiskFull
        expr: shardhost_leader_penalty % 100000 >= 10000
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.node_id }} is full: it takes no more puts"
          action: Enlarge it, or delete keys. Puts go on as long as most nodes have room.

      - alert: NorikvDiskFillsUp
        expr: predict_linear(disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.node_id }} will be full within a day"
          action: Enlarge the disk, or add nodes.

      - alert: NorikvDiskStalled
        expr: shardhost_disk_stalled == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.node_id }} hangs"
          action: Check the disk and the kernel's log of that machine.

      - alert: NorikvNodeSlow
        expr: shardhost_leader_penalty >= 1000 < 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk or the processors of {{ $labels.node_id }} are too slow"
          action: Other nodes lead its shards if they are better off. Find out what keeps it busy.

      - alert: NorikvWritesDeferred
        expr: min_over_time(shardhost_deferred_writes[1m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} slows writes down: compaction does not keep up"
          action: Write less, use a faster disk, or add nodes.

      - alert: NorikvRequestsFail
        expr: >-
          sum(rate(kv_requests_total{status=~"not_leader|unavailable|timeout|overloaded|disk_full|error"}[5m]))
          / sum(rate(kv_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of all requests fail"
          action: The dashboard "NoriKV overview" shows with which status.

      - alert: NorikvLeadersChange
        # It has to go on for longer than an upgrade, which hands each leadership over some times.
        expr: max by (node_id) (increase(raft_leader_changes_total[5m])) > 1.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "shards on {{ $labels.node_id }} change their leader again and again"
          action: Look for packet loss, a slow disk or a shortage of CPU time.

      - alert: NorikvNetworkLatencyHigh
        expr: shardhost_peer_round_trip_seconds > 0.6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the round-trip time from {{ $labels.node_id }} to another node exceeds 600 ms"
          action: Check the network path between the nodes. See networks.md.

      - alert: NorikvReplicationLinkSaturated
        expr: shardhost_peer_queued_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "replication from {{ $labels.node_id }} is limited by network bandwidth"
          action: Reduce the write rate or add bandwidth. See networks.md.

      - alert: NorikvFilesRunOut
        expr: process_open_fds{job="norikv"} / process_max_fds{job="norikv"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.role }} of {{ $labels.node_id }} has few open files left"
          action: Raise its limit of open files (LimitNOFILE, ulimit -n).

      - alert: NorikvBackupSecondWriter
        expr: max(backup_deletion_suspended) == 1
        labels: {severity: warning}
        annotations:
          summary: a copy of this cluster has used the same backup directory, so deletion is suspended
          action: See "Cloned clusters" in deploy/backups.md, then run `norikvctl backup resume-deletion`.

      - alert: NorikvBackupTargetDegraded
        # An operation retries for five minutes by default, so this fires before it fails.
        expr: backup_target_degraded == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "the backup target of {{ $labels.node_id }} is failing or not responding"
          action: Run `norikvctl backup list` and `norikvctl operations` to see the error, then check the mount or the S3 server.

      - alert: NorikvBackupOld
        # A day and some time for the backup.  A cluster that never had a good one has no age.
        expr: max(backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the last good backup is {{ $value | humanizeDuration }} old"
          action: See `norikvctl backup schedule` and `norikvctl operations`.

      - alert: NorikvBackupMissing
        expr: count(max_over_time(backup_age_seconds[3d])) unless count(backup_age_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: there was a good backup, and now none is known
          action: See `norikvctl backup list`; is an admin process running?

      - alert: NorikvBackupFails
        expr: sum by (operation) (increase(admin_operations_total{operation=~"backup|verify",result="failed"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "a {{ $labels.operation }} has failed"
          action: "`norikvctl operations` says why."

      - alert: NorikvInsecureListener
        expr: count by (reason) (norikv_insecure_listener == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "other machines can reach ports that are open: {{ $labels.reason }}"
          action: See deploy/security.md.

      - alert: NorikvPeerRejected
        expr: sum by (node_id, reason) (rate(norikv_bus_identity_rejections_total{reason=~"wrong_.*|no_identity"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is rejecting messages because of their identity ({{ $labels.reason }})"
          action: Search its log for "rejected peer", and see "Rejected peers" in deploy/README.md.

      - alert: NorikvSettingsMismatch
        expr: max by (node_id) (shardhost_mismatched_settings) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the configuration of {{ $labels.node_id }} differs from the cluster-wide settings"
          action: Its log names the settings. See "Cluster-wide settings" in deploy/README.md.

      - alert: NorikvCertificateExpires
        expr: min by (file) (tls_certificate_days_left) < 14
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a certificate in tls.{{ $labels.file }} expires in {{ $value }} days"
          action: Replace the file; no restart is needed.

      - alert: NorikvCertificateUnusable
        expr: max by (node_id) (tls_files_unusable) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} cannot use its TLS files, and would not start again"
          action: Its log says why.
