# Alert rules for NoriKV. The runbook annotation of each alert names its section in the manual.
# To test the rules, run: promtool test rules deploy/prometheus/alerts*_test.yml
groups:
  - name: norikv
    rules:
      - alert: NorikvProcessDown
        expr: up{job="norikv"} == 0 or norikv_role_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} is not responding ({{ or $labels.role `all roles` }})"
          action: "Check the log of the process. Do not stop another node until it has recovered."
          runbook: deploy/docs/troubleshooting.md#a-process-does-not-respond

      # Service discovery drops pods that are deleted or pending, so `up` does not cover them.
      - alert: NorikvRoleMissing
        expr: >-
          absent(norikv_build_info{role="gateway"}) or absent(norikv_build_info{role="shardhost"})
          or absent(norikv_build_info{role="gossip"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no {{ $labels.role }} process is responding"
          action: "Start the processes. If they are running, check that Prometheus can discover and reach them."
          runbook: deploy/docs/troubleshooting.md#a-process-does-not-respond

      - alert: NorikvShardsUnavailable
        expr: max(cluster_shards{state="unavailable"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards have no leader, so their keys cannot be read or written"
          action: "Run `norikvctl status`, and start the nodes that are down."
          runbook: deploy/docs/troubleshooting.md#shards-have-no-leader

      - alert: NorikvShardsAwaitingRestore
        expr: max(cluster_shard_conditions{condition="awaiting_restore"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards reject requests until they are restored"
          action: "Run `norikvctl status`, which lists the shards and the commands that reopen them."
          runbook: deploy/docs/troubleshooting.md#shards-are-awaiting-a-restore

      - alert: NorikvNodesWithoutZone
        expr: max(cluster_nodes_without_zone) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes have no zone, although other nodes have one"
          action: "Set `node.zone` on these nodes, and restart them one at a time. `norikvctl placement plan` lists the zones."
          runbook: deploy/docs/troubleshooting.md#some-nodes-have-no-zone

      - alert: NorikvShardsUnderReplicated
        expr: max(cluster_shards{state="under_replicated"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards have fewer following replicas than expected"
          action: "Run `norikvctl status` to find the affected nodes. Run `norikvctl ok-to-stop` before you stop any node."
          runbook: deploy/docs/troubleshooting.md#shards-are-under-replicated

      - alert: NorikvReplicationUnknown
        expr: max(cluster_shards{state="unknown"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the replication state of {{ $value }} shards is unknown"
          action: "Run `norikvctl status` to find the node that is not reporting."
          runbook: deploy/docs/troubleshooting.md#the-replication-state-is-unknown

      - alert: NorikvLinkDown
        expr: max(cluster_links_down) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} pairs of running nodes have no working link"
          action: "Run `norikvctl status` to find the affected nodes, and check the firewall and the MTU between them."
          runbook: deploy/docs/troubleshooting.md#a-link-between-nodes-is-down

      - alert: NorikvGatewayRelaying
        expr: gateway_shardhosts_relayed > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} reaches {{ $value }} nodes only through other nodes"
          action: "The gateway's log names the nodes. Check the firewall and the MTU between them."
          runbook: deploy/docs/troubleshooting.md#a-gateway-is-relaying-requests

      - alert: NorikvPlacementBlocked
        expr: admin_placement_blocked_shards > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "replicas cannot be moved or replaced"
          action: "Run norikvctl placement plan, which lists the shards and the reasons."
          runbook: deploy/docs/troubleshooting.md#replicas-are-not-moving

      # A faulty target is retried repeatedly, so a single stalled attempt need not fire.
      - alert: NorikvCopiesStall
        expr: increase(shardhost_stalled_copies_total[15m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "copies from {{ $labels.node_id }} to another node make no progress"
          action: "Run norikvctl placement plan, and check the log of the node that is marked as stalled."
          runbook: deploy/docs/troubleshooting.md#copies-to-a-node-stall

      - alert: NorikvNoSpareCapacity
        expr: admin_placement_capacity_shortfall_bytes > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the cluster has too little disk space to repair the loss of a node"
          action: "Add a node, enlarge the disks or delete keys."
          runbook: deploy/docs/troubleshooting.md#the-cluster-has-no-spare-capacity

      - alert: NorikvPlacementPaused
        expr: admin_placement_paused > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "placement has been paused for six hours"
          action: "Run norikvctl placement resume if the maintenance is over."
          runbook: deploy/docs/troubleshooting.md#replicas-are-not-moving

      - alert: NorikvClusterVersionHeld
        expr: max(shardhost_cluster_version_held) > 0
        for: 7d
        labels: {severity: warning}
        annotations:
          summary: "the cluster version has been held for a week"
          action: "Run norikvctl cluster-version release if the trial period is over."
          runbook: deploy/docs/troubleshooting.md#an-upgrade-is-not-finalized

      - alert: NorikvUpgradeUnfinished
        expr: max(shardhost_upgrade_pending unless shardhost_cluster_version_held > 0) > 0
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "the cluster version has not advanced a day after the start of an upgrade"
          action: "Upgrade the remaining nodes, and start or remove the nodes that are down."
          runbook: deploy/docs/troubleshooting.md#an-upgrade-is-not-finalized

      - alert: NorikvWatchesLosingEvents
        expr: increase(gateway_key_watch_failures_total{reason="out_of_range"}[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "watches on {{ $labels.node_id }} keep failing with OUT_OF_RANGE"
          action: "Look for clients that read slowly, or increase watch.history_bytes."
          runbook: deploy/docs/troubleshooting.md#watches-fail-with-out_of_range

      - alert: NorikvExpirationLagging
        expr: kv_expiration_lag_seconds > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "expiration events on {{ $labels.node_id }} are {{ $value | humanizeDuration }} late"
          action: "Check the disks of that node, and whether many keys are expiring at once."
          runbook: deploy/docs/troubleshooting.md#expiration-events-are-late

      # A node is named if it disagrees with most of its peers, so correct nodes are not reported.
      - alert: NorikvClockOffset
        expr: avg without (peer) (abs(shardhost_clock_offset_seconds) > bool 1) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.node_id }} differs from most other nodes by more than a second"
          action: "Check time synchronization on that node. It is safe to set the clock while the node runs."
          runbook: deploy/docs/troubleshooting.md#a-clock-is-wrong

      - alert: NorikvIdempotencyRecordsLarge
        expr: kv_idempotency_bytes / (kv_data_bytes + disk_free_bytes) > 0.2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "idempotency records use {{ $value | humanizePercentage }} of the space for data on {{ $labels.node_id }}"
          action: "Make clients request short retry windows, or run norikvctl idempotency --set-ttl."
          runbook: deploy/docs/troubleshooting.md#idempotency-records-use-much-space

      - alert: NorikvNodeDown
        expr: max(cluster_absent_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are down"
          action: "Run `norikvctl nodes`. Start the nodes that are down, or remove them if they will not return."
          runbook: deploy/docs/troubleshooting.md#a-node-is-down

      - alert: NorikvShardQuarantined
        expr: shardhost_quarantined_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.node_id }} are corrupt"
          action: "Check the disk. Do not stop another node until the replicas have been repaired."
          runbook: deploy/docs/troubleshooting.md#a-replica-is-corrupt

      - alert: NorikvMemoryCorrupt
        expr: increase(lsm_block_cache_corrupt_blocks_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "cached blocks on {{ $labels.node_id }} have changed in memory"
          action: "Run `norikvctl compare --all`, and test the memory of the machine."
          runbook: deploy/docs/troubleshooting.md#a-replica-is-corrupt

      - alert: NorikvReplicasDiverged
        expr: shardhost_diverged_shards > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.node_id }} belong to diverged shards"
          action: "Run `norikvctl status`. If it reports no majority, choose the data to keep with `norikvctl accept --shards N --from NODE`."
          runbook: deploy/docs/troubleshooting.md#replicas-have-diverged

      - alert: NorikvReplicasNotCompared
        expr: shardhost_comparison_age_seconds > 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A replica on {{ $labels.node_id }} has not been verified for two weeks"
          action: "Run `norikvctl compare --all --last` to find the shard."
          runbook: deploy/docs/troubleshooting.md#replicas-have-not-been-compared

      - alert: NorikvDivergedDataSetAside
        expr: shardhost_set_aside_replicas > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} keeps the data of {{ $value }} diverged replicas"
          action: "Test the node's memory and disk, and delete data_dir/diverged when you no longer need it."
          runbook: deploy/docs/troubleshooting.md#the-data-of-a-diverged-replica-was-set-aside

      - alert: NorikvStoreFenced
        expr: shardhost_store_fenced > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_id }} is fenced because its disk was rolled back or cloned"
          action: "If `norikvctl ok-to-stop` succeeds, restart the node with an empty data directory."
          runbook: deploy/docs/troubleshooting.md#a-store-is-fenced

      - alert: NorikvDiskFull
        expr: shardhost_leader_penalty % 100000 >= 10000
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.node_id }} is full"
          action: "Enlarge the disk or delete keys. Puts continue while a majority of the replicas have free space."
          runbook: deploy/docs/troubleshooting.md#a-disk-is-full

      - alert: NorikvDiskFillsUp
        expr: predict_linear(disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.node_id }} will be full within a day"
          action: "Enlarge the disk or delete keys."
          runbook: deploy/docs/troubleshooting.md#a-disk-is-full

      - alert: NorikvPutsWaitForSpace
        expr: rate(shardhost_space_waits_total[5m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "puts on {{ $labels.node_id }} keep waiting for disk space to be reclaimed"
          action: "Enlarge the disks or delete keys."
          runbook: deploy/docs/troubleshooting.md#a-disk-is-full

      - alert: NorikvDiskStalled
        expr: shardhost_disk_stalled == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.node_id }} is stalled"
          action: "Check the disk and the kernel log."
          runbook: deploy/docs/troubleshooting.md#a-disk-is-stalled

      - alert: NorikvNodeSlow
        expr: shardhost_leader_penalty >= 1000 < 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk or CPU of {{ $labels.node_id }} is too slow"
          action: "Find out what is using the node's disk or CPU."
          runbook: deploy/docs/troubleshooting.md#requests-are-slow

      - alert: NorikvWritesDeferred
        expr: min_over_time(shardhost_deferred_writes[1m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is delaying writes because its disk cannot keep up"
          action: "Reduce the write rate, or use a faster disk or more nodes."
          runbook: deploy/docs/troubleshooting.md#requests-fail-with-overloaded

      # Probation is excluded, because it only borrows memory that the users do not need.
      - alert: NorikvBudgetNearLimit
        expr: (gateway_budget_bytes - gateway_probation_bytes) / gateway_budget_limit_bytes > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the gateway on {{ $labels.node_id }} is using {{ $value | humanizePercentage }} of its budget"
          action: "Reduce the clients' concurrency, raise the memory limit, or add gateways."
          runbook: deploy/docs/troubleshooting.md#a-gateways-budget-is-full

      - alert: NorikvWorkReclaimed
        # The duration exceeds the range, so that a single burst does not cause an alert.
        expr: rate(gateway_budget_reclaimed_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the gateway on {{ $labels.node_id }} keeps ending connections, requests or watches"
          action: "Find the clients and the reasons in the audit log."
          runbook: deploy/docs/troubleshooting.md#a-gateway-is-closing-connections-or-canceling-requests

      - alert: NorikvReadsWaitForMemory
        expr: min_over_time(gateway_reads_waiting_for_memory[1m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is delaying large reads because it has no memory for their responses"
          action: "Look for clients that read slowly or send many large reads, or raise the memory limit."
          runbook: deploy/docs/troubleshooting.md#large-reads-wait-for-memory

      # The processes under norikv-server are one target and share one limit.
      - alert: NorikvMemoryNearLimit
        expr: >-
          sum by (instance, node_id) (process_resident_memory_bytes)
          / max by (instance, node_id) (norikv_memory_limit_bytes > 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is using {{ $value | humanizePercentage }} of its memory limit"
          action: "Raise the memory limit, or reduce the cache sizes that are set explicitly."
          runbook: deploy/docs/troubleshooting.md#a-node-is-running-out-of-memory

      - alert: NorikvBlockCacheTooSmall
        expr: >-
          sum by (instance, node_id) (lsm_key_filter_bytes + lsm_prefix_filter_bytes + lsm_index_bytes)
          / sum by (instance, node_id) (lsm_block_cache_capacity_bytes) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the filters and indexes on {{ $labels.node_id }} need {{ $value | humanizePercentage }} of its block cache"
          action: "Raise the memory limit or lsm.block_cache_bytes, or add nodes."
          runbook: deploy/docs/troubleshooting.md#the-filters-and-indexes-do-not-fit-in-the-block-cache

      - alert: NorikvRequestsFail
        expr: >-
          sum(rate(kv_requests_total{status=~"not_leader|unavailable|timeout|overloaded|disk_full|error"}[5m]))
          / sum(rate(kv_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests are failing"
          action: "Check the statuses of the failed requests in the overview dashboard."
          runbook: deploy/docs/troubleshooting.md#requests-are-failing

      - alert: NorikvLeadersChange
        # The duration must exceed that of a rolling upgrade, which moves each leader several times.
        expr: max by (node_id) (increase(raft_leader_changes_total[5m])) > 1.5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "shards on {{ $labels.node_id }} are changing leaders frequently"
          action: "Look for packet loss, a slow disk or a shortage of CPU time."
          runbook: deploy/docs/troubleshooting.md#leaders-change-frequently

      - alert: NorikvNetworkLatencyHigh
        expr: shardhost_peer_round_trip_seconds > 0.6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the round-trip time from {{ $labels.node_id }} to another node exceeds 600 ms"
          action: "Check the network path between the nodes."
          runbook: deploy/docs/troubleshooting.md#network-latency-is-high

      - alert: NorikvReplicationLinkSaturated
        expr: shardhost_peer_queued_bytes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "replication from {{ $labels.node_id }} is limited by network bandwidth"
          action: "Reduce the write rate or add bandwidth."
          runbook: deploy/docs/troubleshooting.md#a-replication-link-is-saturated

      - alert: NorikvFilesRunOut
        expr: process_open_fds{job="norikv"} / process_max_fds{job="norikv"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.role }} on {{ $labels.node_id }} is running out of file descriptors"
          action: "Raise the limit on open files with LimitNOFILE or ulimit -n."
          runbook: deploy/docs/troubleshooting.md#a-process-is-running-out-of-file-descriptors

      - alert: NorikvConnectionsRunOut
        expr: gateway_connections / gateway_connections_limit > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the gateway on {{ $labels.node_id }} is running out of connections"
          action: "Check whether clients are leaking connections, or add gateways."
          runbook: deploy/docs/troubleshooting.md#a-gateway-is-running-out-of-connections

      - alert: NorikvBackupDeletionSuspended
        expr: max(backup_deletion_suspended) == 1
        labels: {severity: warning}
        annotations:
          summary: "backup deletion is suspended because of a second writer, a recovery or a salvage"
          action: "Stop any clone or give it another target, and then run `norikvctl backup resume-deletion`."
          runbook: deploy/docs/troubleshooting.md#backup-deletion-is-suspended

      - alert: NorikvBackupUnreachable
        expr: max(backup_missing) > 0
        labels: {severity: warning}
        annotations:
          summary: "backups are missing from the target, so nothing is deleted"
          action: "Run `norikvctl backup list`, and bring back or delete the unreachable backups."
          runbook: deploy/docs/troubleshooting.md#backups-are-unreachable

      - alert: NorikvBackupLifecycleRule
        expr: max(backup_lifecycle_rule) > 0
        labels: {severity: warning}
        annotations:
          summary: "a lifecycle rule of the target expires or archives the files of backups"
          action: "Exclude the backup target from the rule, and create a backup."
          runbook: deploy/docs/troubleshooting.md#a-lifecycle-rule-affects-the-backups

      - alert: NorikvBackupTargetDegraded
        # An operation retries for five minutes by default, so this fires before it fails.
        expr: backup_target_degraded == 1
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "the backup target of {{ $labels.node_id }} is failing or not responding"
          action: "Run `norikvctl backup list` and `norikvctl operations` to see the error, then check the mount or the S3 server."
          runbook: deploy/docs/troubleshooting.md#the-backup-target-is-failing

      - alert: NorikvBackupOld
        # The threshold allows for a daily backup that takes two hours. The metric is absent if the
        # cluster has never had a good backup.
        expr: max(backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the last good backup is {{ $value | humanizeDuration }} old"
          action: "Check `norikvctl backup schedule` and `norikvctl operations`."
          runbook: deploy/docs/troubleshooting.md#there-is-no-recent-backup

      - alert: NorikvBackupMissing
        expr: count(max_over_time(backup_age_seconds[3d])) unless count(backup_age_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the cluster no longer reports a good backup"
          action: "Check that an admin process is running, and run `norikvctl backup list`."
          runbook: deploy/docs/troubleshooting.md#there-is-no-recent-backup

      - alert: NorikvBackupFails
        expr: sum by (operation) (increase(admin_operations_total{operation=~"backup|verify",result="failed"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "a {{ $labels.operation }} operation has failed"
          action: "Run `norikvctl operations` to see the error."
          runbook: deploy/docs/troubleshooting.md#a-backup-or-verification-fails

      - alert: NorikvInsecureListener
        expr: count by (reason) (norikv_insecure_listener == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a listener is insecure ({{ $labels.reason }})"
          action: "Set a cluster secret, enable TLS and revoke anonymous access."
          runbook: deploy/docs/troubleshooting.md#a-listener-is-insecure

      - alert: NorikvPeerRejected
        expr: sum by (node_id, reason) (rate(norikv_bus_identity_rejections_total{reason=~"wrong_.*"}[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} is rejecting messages because of their identity ({{ $labels.reason }})"
          action: "Search the node's log for `rejected peer`, and check the seeds."
          runbook: deploy/docs/troubleshooting.md#peers-are-rejected

      - alert: NorikvSettingsMismatch
        expr: max by (node_id) (shardhost_mismatched_settings) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the configuration of {{ $labels.node_id }} differs from the cluster-wide settings"
          action: "Correct the settings that the node's log names."
          runbook: deploy/docs/troubleshooting.md#settings-differ-from-the-cluster

      # This alert covers a Prometheus that does not scrape /metrics/keyspaces.
      - alert: NorikvKeyspaceQuota
        expr: >-
          sum by (state) (increase(gateway_etcd_quota_writes_total[5m])) > 0
          unless on () norikv_keyspace_quota_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the quota of a keyspace is {{ if eq $labels.state \"near\" }}nearly used up{{ else }}exceeded{{ end }}"
          action: "Find the keyspace with `norikvctl keyspace list`, and raise its quota or compact it."
          runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota

      # Every gateway reports all keyspaces, so these rules use `max` to remove the duplicates.
      - alert: NorikvKeyspaceNearQuota
        expr: max by (keyspace) (norikv_keyspace_size_bytes / norikv_keyspace_quota_bytes) > 0.8 <= 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "keyspace {{ $labels.keyspace }} uses {{ $value | humanizePercentage }} of its quota"
          action: "Raise its quota, or have its clients delete keys and compact their history."
          runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota

      - alert: NorikvKeyspaceOverQuota
        expr: max by (keyspace) (norikv_keyspace_size_bytes / norikv_keyspace_quota_bytes) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "keyspace {{ $labels.keyspace }} is above its quota, so its puts fail"
          action: "Raise its quota, or have its clients delete keys and compact their history."
          runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota

      - alert: NorikvKeyspaceUnavailable
        expr: max by (keyspace) (norikv_keyspace_available) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "keyspace {{ $labels.keyspace }} cannot serve its clients"
          action: "Run `norikvctl status` and `norikvctl keyspace list`."
          runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

      - alert: NorikvKeyspaceErrors
        expr: >-
          sum by (keyspace) (max without (instance) (rate(norikv_keyspace_errors_total[5m])))
          / sum by (keyspace) (max without (instance) (rate(norikv_keyspace_requests_total[5m]))) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests of keyspace {{ $labels.keyspace }} fail"
          action: "Look up their status in the dashboard, and search the gateways' logs for `rejected requests`."
          runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

      - alert: NorikvKeyspaceSlow
        expr: >-
          histogram_quantile(0.99, sum by (keyspace, le)
          (max without (instance) (rate(norikv_keyspace_request_duration_seconds_bucket[5m])))) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "more than 1% of the requests of keyspace {{ $labels.keyspace }} take longer than a second"
          action: "Run `norikvctl top` to see whether this keyspace or another one keeps its node busy."
          runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

      - alert: NorikvKeyspaceMetricsMissing
        expr: max(up{job="norikv-keyspaces"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape the usage of the keyspaces, so their alerts cannot fire"
          action: "Check the error of the target in Prometheus. The job must send the metrics token."
          runbook: deploy/docs/troubleshooting.md#the-usage-of-the-keyspaces-is-missing

      - alert: NorikvTokenExpires
        expr: max by (state) (gateway_user_tokens) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the tokens of {{ $value }} users are {{ $labels.state }}"
          action: "Find the users with `norikvctl user list`, and rotate their tokens or remove them."
          runbook: deploy/docs/troubleshooting.md#a-token-is-about-to-expire-or-has-expired

      - alert: NorikvCertificateExpires
        expr: min by (file) (tls_certificate_days_left) < 14
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "a certificate in tls.{{ $labels.file }} expires in {{ $value }} days"
          action: "Replace the certificate. No restart is needed."
          runbook: deploy/docs/troubleshooting.md#a-certificate-is-about-to-expire

      - alert: NorikvCertificateUnusable
        expr: max by (node_id) (tls_files_unusable) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_id }} cannot load its TLS files and would fail to restart"
          action: "Check the gateway's log for the reason, and correct the files."
          runbook: deploy/docs/troubleshooting.md#the-tls-files-cannot-be-loaded
