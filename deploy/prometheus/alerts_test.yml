# Checks that each alert fires for the affected node and for no other node.
# Run: promtool test rules deploy/prometheus/alerts_test.yml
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
              summary: "node0 is not responding (admin)"
              action: "Check the log of the process. Do not stop another node until it has recovered."
              runbook: deploy/docs/troubleshooting.md#a-process-does-not-respond

  - interval: 1m
    name: NorikvShardsUnavailable
    input_series:
      - {series: 'cluster_shards{state="unavailable",node_id="node0"}', values: '1x20'}
      - {series: 'cluster_shards{state="healthy",node_id="node0"}', values: '1024x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvShardsUnavailable
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "1 shards have no leader, so their keys cannot be read or written"
              action: "Run `norikvctl status`, and start the nodes that are down."
              runbook: deploy/docs/troubleshooting.md#shards-have-no-leader

  - interval: 1m
    name: NorikvShardsAwaitingRestore
    input_series:
      - {series: 'cluster_shard_conditions{condition="awaiting_restore",node_id="node0"}', values: '0x4 2x60'}
      - {series: 'cluster_shard_conditions{condition="serving",node_id="node0"}', values: '1023x64'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvShardsAwaitingRestore
      - eval_time: 40m
        alertname: NorikvShardsAwaitingRestore
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "2 shards reject requests until they are restored"
              action: "Run `norikvctl status`, which lists the shards and the commands that reopen them."
              runbook: deploy/docs/troubleshooting.md#shards-are-awaiting-a-restore

  - interval: 1m
    name: NorikvNodesWithoutZone
    input_series:
      - {series: 'cluster_nodes_without_zone{node_id="node0"}', values: '0x4 2x60'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvNodesWithoutZone
      - eval_time: 40m
        alertname: NorikvNodesWithoutZone
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "2 nodes have no zone, although other nodes have one"
              action: "Set `node.zone` on these nodes, and restart them one at a time. `norikvctl placement plan` lists the zones."
              runbook: deploy/docs/troubleshooting.md#some-nodes-have-no-zone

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
              action: "Run `norikvctl status` to find the affected nodes. Run `norikvctl ok-to-stop` before you stop any node."
              runbook: deploy/docs/troubleshooting.md#shards-are-under-replicated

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
              action: "Run `norikvctl status` to find the node that is not reporting."
              runbook: deploy/docs/troubleshooting.md#the-replication-state-is-unknown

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
              action: "Run `norikvctl status` to find the affected nodes, and check the firewall and the MTU between them."
              runbook: deploy/docs/troubleshooting.md#a-link-between-nodes-is-down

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
              runbook: deploy/docs/troubleshooting.md#a-gateway-is-relaying-requests

  - interval: 1m
    name: NorikvExpirationLagging
    input_series:
      - {series: 'kv_expiration_lag_seconds{node_id="node0"}', values: '0.4x5 90x20'}
      - {series: 'kv_expiration_lag_seconds{node_id="node1"}', values: '0.4x12 30x2 0.4x10'}
    alert_rule_test:
      - eval_time: 8m
        alertname: NorikvExpirationLagging
      - eval_time: 15m
        alertname: NorikvExpirationLagging
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "expiration events on node0 are 1m 30s late"
              action: "Check the disks of that node, and whether many keys are expiring at once."
              runbook: deploy/docs/troubleshooting.md#expiration-events-are-late

  - interval: 1m
    name: NorikvPlacementBlocked
    input_series:
      - {series: 'admin_placement_blocked_shards{node_id="node0"}', values: '1x450'}
      - {series: 'admin_placement_blocked_shards{node_id="node1"}', values: '0x450'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvPlacementBlocked
      - eval_time: 40m
        alertname: NorikvPlacementBlocked
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "replicas cannot be moved or replaced"
              action: "Run norikvctl placement plan, which lists the shards and the reasons."
              runbook: deploy/docs/troubleshooting.md#replicas-are-not-moving

  - interval: 1m
    name: NorikvCopiesStall
    input_series:
      - {series: 'shardhost_stalled_copies_total{node_id="node0"}', values: '0x4 1x9 2x9 3x9 4x9'}
      - {series: 'shardhost_stalled_copies_total{node_id="node1"}', values: '0x4 8x40'}
    alert_rule_test:
      - eval_time: 15m
        alertname: NorikvCopiesStall
      - eval_time: 30m
        alertname: NorikvCopiesStall
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "copies from node0 to another node make no progress"
              action: "Run norikvctl placement plan, and check the log of the node that is marked as stalled."
              runbook: deploy/docs/troubleshooting.md#copies-to-a-node-stall

  - interval: 1m
    name: NorikvNoSpareCapacity
    input_series:
      - {series: 'admin_placement_capacity_shortfall_bytes{node_id="node0"}', values: '4096x60'}
      - {series: 'admin_placement_capacity_shortfall_bytes{node_id="node1"}', values: '0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvNoSpareCapacity
      - eval_time: 40m
        alertname: NorikvNoSpareCapacity
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the cluster has too little disk space to repair the loss of a node"
              action: "Add a node, enlarge the disks or delete keys."
              runbook: deploy/docs/troubleshooting.md#the-cluster-has-no-spare-capacity

  - interval: 1m
    name: NorikvPlacementPaused
    input_series:
      - {series: 'admin_placement_paused{node_id="node0"}', values: '1x450'}
      - {series: 'admin_placement_paused{node_id="node1"}', values: '0x450'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvPlacementPaused
      - eval_time: 7h
        alertname: NorikvPlacementPaused
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "placement has been paused for six hours"
              action: "Run norikvctl placement resume if the maintenance is over."
              runbook: deploy/docs/troubleshooting.md#replicas-are-not-moving

  - interval: 1m
    name: NorikvWatchesLosingEvents
    input_series:
      - {series: 'gateway_key_watch_failures_total{node_id="node0",reason="out_of_range"}', values: '0+1x40'}
      - {series: 'gateway_key_watch_failures_total{node_id="node1",reason="out_of_range"}', values: '0x2 500x38'}
      - {series: 'gateway_key_watch_failures_total{node_id="node1",reason="invalid"}', values: '0+1x40'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvWatchesLosingEvents
      - eval_time: 20m
        alertname: NorikvWatchesLosingEvents
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0, reason: out_of_range}
            exp_annotations:
              summary: "watches on node0 keep failing with OUT_OF_RANGE"
              action: "Look for clients that read slowly, or increase watch.history_bytes."
              runbook: deploy/docs/troubleshooting.md#watches-fail-with-out_of_range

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
              action: "Check time synchronization on that node. It is safe to set the clock while the node runs."
              runbook: deploy/docs/troubleshooting.md#a-clock-is-wrong

  - interval: 1m
    name: NorikvIdempotencyRecordsLarge
    input_series:
      - {series: 'kv_idempotency_bytes{node_id="node0"}', values: '100x5 250x25'}
      - {series: 'kv_data_bytes{node_id="node0"}', values: '400x30'}
      - {series: 'disk_free_bytes{node_id="node0"}', values: '600x30'}
      - {series: 'kv_idempotency_bytes{node_id="node1"}', values: '90x30'}
      - {series: 'kv_data_bytes{node_id="node1"}', values: '100x30'}
      - {series: 'disk_free_bytes{node_id="node1"}', values: '900x30'}
    alert_rule_test:
      - eval_time: 18m
        alertname: NorikvIdempotencyRecordsLarge
      - eval_time: 25m
        alertname: NorikvIdempotencyRecordsLarge
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "idempotency records use 25% of the space for data on node0"
              action: "Make clients request short retry windows, or run norikvctl idempotency --set-ttl."
              runbook: deploy/docs/troubleshooting.md#idempotency-records-use-much-space

  - interval: 1m
    name: NorikvNodeDown
    input_series:
      - {series: 'cluster_absent_nodes{node_id="node0"}', values: '0x10 1x20'}
      - {series: 'cluster_absent_nodes{node_id="node1"}', values: '0x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvNodeDown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "1 nodes are down"
              action: "Run `norikvctl nodes`. Start the nodes that are down, or remove them if they will not return."
              runbook: deploy/docs/troubleshooting.md#a-node-is-down

  - interval: 1m
    name: NorikvShardQuarantined
    input_series:
      - {series: 'shardhost_quarantined_shards{node_id="node0"}', values: '2x20'}
      - {series: 'shardhost_quarantined_shards{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvShardQuarantined
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "2 replicas on node0 are corrupt"
              action: "Check the disk. Do not stop another node until the replicas have been repaired."
              runbook: deploy/docs/troubleshooting.md#a-replica-is-corrupt

  - interval: 1m
    name: NorikvMemoryCorrupt
    input_series:
      - {series: 'lsm_block_cache_corrupt_blocks_total{node_id="node0"}', values: '0x5 1x15'}
      - {series: 'lsm_block_cache_corrupt_blocks_total{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvMemoryCorrupt
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "cached blocks on node0 have changed in memory"
              action: "Run `norikvctl compare --all`, and test the memory of the machine."
              runbook: deploy/docs/troubleshooting.md#a-replica-is-corrupt

  - interval: 1m
    name: NorikvReplicasDiverged
    input_series:
      - {series: 'shardhost_diverged_shards{node_id="node0"}', values: '2x20'}
      - {series: 'shardhost_diverged_shards{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvReplicasDiverged
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "2 replicas on node0 belong to diverged shards"
              action: "Run `norikvctl status`. If it reports no majority, choose the data to keep with `norikvctl accept --shards N --from NODE`."
              runbook: deploy/docs/troubleshooting.md#replicas-have-diverged

  - interval: 1m
    name: NorikvReplicasNotCompared
    input_series:
      - {series: 'shardhost_comparison_age_seconds{node_id="node0"}', values: '1300000x20'}
      - {series: 'shardhost_comparison_age_seconds{node_id="node1"}', values: '200000x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvReplicasNotCompared
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "A replica on node0 has not been verified for two weeks"
              action: "Run `norikvctl compare --all --last` to find the shard."
              runbook: deploy/docs/troubleshooting.md#replicas-have-not-been-compared

  - interval: 1m
    name: NorikvDivergedDataSetAside
    input_series:
      - {series: 'shardhost_set_aside_replicas{node_id="node0"}', values: '2x20'}
      - {series: 'shardhost_set_aside_replicas{node_id="node1"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: NorikvDivergedDataSetAside
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "node0 keeps the data of 2 diverged replicas"
              action: "Test the node's memory and disk, and delete data_dir/diverged when you no longer need it."
              runbook: deploy/docs/troubleshooting.md#the-data-of-a-diverged-replica-was-set-aside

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
              action: "If `norikvctl ok-to-stop` succeeds, restart the node with an empty data directory."
              runbook: deploy/docs/troubleshooting.md#a-store-is-fenced

  - interval: 1m
    name: NorikvDiskFull
    input_series:
      - {series: 'shardhost_leader_penalty{node_id="node0"}', values: '10000x20'}
      # This disk is stalled but not full.
      - {series: 'shardhost_leader_penalty{node_id="node1"}', values: '101000x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, node_id: node0}
            exp_annotations:
              summary: "the disk of node0 is full"
              action: "Enlarge the disk or delete keys. Puts continue while a majority of the replicas have free space."
              runbook: deploy/docs/troubleshooting.md#a-disk-is-full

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
              action: "Enlarge the disk or delete keys."
              runbook: deploy/docs/troubleshooting.md#a-disk-is-full

  - interval: 1m
    name: NorikvPutsWaitForSpace
    input_series:
      - {series: 'shardhost_space_waits_total{node_id="node0"}', values: '0+10x60'}
      - {series: 'shardhost_space_waits_total{node_id="node1"}', values: '0+10x10 100x50'}
    alert_rule_test:
      - eval_time: 40m
        alertname: NorikvPutsWaitForSpace
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "puts on node0 keep waiting for disk space to be reclaimed"
              action: "Enlarge the disks or delete keys."
              runbook: deploy/docs/troubleshooting.md#a-disk-is-full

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
              summary: "the disk of node0 is stalled"
              action: "Check the disk and the kernel log."
              runbook: deploy/docs/troubleshooting.md#a-disk-is-stalled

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
              summary: "the disk or CPU of node0 is too slow"
              action: "Find out what is using the node's disk or CPU."
              runbook: deploy/docs/troubleshooting.md#requests-are-slow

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
              summary: "node0 is delaying writes because its disk cannot keep up"
              action: "Reduce the write rate, or use a faster disk or more nodes."
              runbook: deploy/docs/troubleshooting.md#requests-fail-with-overloaded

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
              summary: "10% of requests are failing"
              action: "Check the statuses of the failed requests in the overview dashboard."
              runbook: deploy/docs/troubleshooting.md#requests-are-failing

  - interval: 1m
    name: NorikvBudgetNearLimit
    input_series:
      - {series: 'gateway_budget_bytes{node_id="node0"}', values: '96x20'}
      - {series: 'gateway_probation_bytes{node_id="node0"}', values: '1x20'}
      - {series: 'gateway_budget_limit_bytes{node_id="node0"}', values: '100x20'}
      - {series: 'gateway_budget_bytes{node_id="node1"}', values: '96x20'}
      - {series: 'gateway_probation_bytes{node_id="node1"}', values: '50x20'}
      - {series: 'gateway_budget_limit_bytes{node_id="node1"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvBudgetNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the gateway on node0 is using 95% of its budget"
              action: "Reduce the clients' concurrency, raise the memory limit, or add gateways."
              runbook: deploy/docs/troubleshooting.md#a-gateways-budget-is-full

  - interval: 1m
    name: NorikvWorkReclaimed
    input_series:
      - {series: 'gateway_budget_reclaimed_total{node_id="node0"}', values: '0+60x20'}
      - {series: 'gateway_budget_reclaimed_total{node_id="node1"}', values: '0x10 5000x10'}
      - {series: 'gateway_budget_reclaimed_total{node_id="node2"}', values: '0+1x20'}
    alert_rule_test:
      - eval_time: 14m
        alertname: NorikvWorkReclaimed
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the gateway on node0 keeps ending connections, requests or watches"
              action: "Find the clients and the reasons in the audit log."
              runbook: deploy/docs/troubleshooting.md#a-gateway-is-closing-connections-or-canceling-requests

  - interval: 1m
    name: NorikvReadsWaitForMemory
    input_series:
      - {series: 'gateway_reads_waiting_for_memory{node_id="node0"}', values: '7x20'}
      - {series: 'gateway_reads_waiting_for_memory{node_id="node1"}', values: '0x7 900 900 0x10'}
    alert_rule_test:
      - eval_time: 9m
        alertname: NorikvReadsWaitForMemory
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "node0 is delaying large reads because it has no memory for their responses"
              action: "Look for clients that read slowly or send many large reads, or raise the memory limit."
              runbook: deploy/docs/troubleshooting.md#large-reads-wait-for-memory

  - interval: 1m
    name: NorikvMemoryNearLimit
    input_series:
      - {series: 'process_resident_memory_bytes{instance="a",node_id="node0",role="gateway"}', values: '35x20'}
      - {series: 'process_resident_memory_bytes{instance="a",node_id="node0",role="shardhost"}', values: '60x20'}
      - {series: 'norikv_memory_limit_bytes{instance="a",node_id="node0",role="gateway"}', values: '100x20'}
      - {series: 'norikv_memory_limit_bytes{instance="a",node_id="node0",role="shardhost"}', values: '100x20'}
      - {series: 'process_resident_memory_bytes{instance="b",node_id="node1",role="gateway"}', values: '35x20'}
      - {series: 'process_resident_memory_bytes{instance="c",node_id="node1",role="shardhost"}', values: '60x20'}
      - {series: 'norikv_memory_limit_bytes{instance="b",node_id="node1",role="gateway"}', values: '100x20'}
      - {series: 'norikv_memory_limit_bytes{instance="c",node_id="node1",role="shardhost"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, node_id: node0}
            exp_annotations:
              summary: "node0 is using 95% of its memory limit"
              action: "Raise the memory limit, or reduce the cache sizes that are set explicitly."
              runbook: deploy/docs/troubleshooting.md#a-node-is-running-out-of-memory

  - interval: 1m
    name: NorikvBlockCacheTooSmall
    input_series:
      - {series: 'lsm_key_filter_bytes{instance="a",node_id="node0"}', values: '50x70'}
      - {series: 'lsm_prefix_filter_bytes{instance="a",node_id="node0"}', values: '30x70'}
      - {series: 'lsm_index_bytes{instance="a",node_id="node0"}', values: '40x70'}
      - {series: 'lsm_block_cache_capacity_bytes{instance="a",node_id="node0"}', values: '100x70'}
      - {series: 'lsm_key_filter_bytes{instance="b",node_id="node1"}', values: '50x70'}
      - {series: 'lsm_prefix_filter_bytes{instance="b",node_id="node1"}', values: '30x70'}
      - {series: 'lsm_index_bytes{instance="b",node_id="node1"}', values: '40x70'}
      - {series: 'lsm_block_cache_capacity_bytes{instance="b",node_id="node1"}', values: '200x70'}
    alert_rule_test:
      - {eval_time: 30m, alertname: NorikvBlockCacheTooSmall, exp_alerts: []}
      - eval_time: 65m
        alertname: NorikvBlockCacheTooSmall
        exp_alerts:
          - exp_labels: {severity: warning, instance: a, node_id: node0}
            exp_annotations:
              summary: "the filters and indexes on node0 need 120% of its block cache"
              action: "Raise the memory limit or lsm.block_cache_bytes, or add nodes."
              runbook: deploy/docs/troubleshooting.md#the-filters-and-indexes-do-not-fit-in-the-block-cache

  - interval: 1m
    name: NorikvLeadersChange
    input_series:
      - {series: 'raft_leader_changes_total{node_id="node0",shard_id="3"}', values: '0+1x30'}
      # These leader changes stop after a few minutes, as in an upgrade.
      - {series: 'raft_leader_changes_total{node_id="node1",shard_id="3"}', values: '0 2 4 6 8 8+0x26'}
    alert_rule_test:
      - {eval_time: 6m, alertname: NorikvLeadersChange, exp_alerts: []}
      - eval_time: 18m
        alertname: NorikvLeadersChange
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "shards on node0 are changing leaders frequently"
              action: "Look for packet loss, a slow disk or a shortage of CPU time."
              runbook: deploy/docs/troubleshooting.md#leaders-change-frequently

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
              action: "Check the network path between the nodes."
              runbook: deploy/docs/troubleshooting.md#network-latency-is-high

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
              action: "Reduce the write rate or add bandwidth."
              runbook: deploy/docs/troubleshooting.md#a-replication-link-is-saturated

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
              summary: "gateway on node0 is running out of file descriptors"
              action: "Raise the limit on open files with LimitNOFILE or ulimit -n."
              runbook: deploy/docs/troubleshooting.md#a-process-is-running-out-of-file-descriptors

  - interval: 1m
    name: NorikvConnectionsRunOut
    input_series:
      - {series: 'gateway_connections{node_id="node0"}', values: '90x20'}
      - {series: 'gateway_connections_limit{node_id="node0"}', values: '100x20'}
      - {series: 'gateway_connections{node_id="node1"}', values: '80x20'}
      - {series: 'gateway_connections_limit{node_id="node1"}', values: '100x20'}
    alert_rule_test:
      - eval_time: 10m
        alertname: NorikvConnectionsRunOut
        exp_alerts:
          - exp_labels: {severity: warning, node_id: node0}
            exp_annotations:
              summary: "the gateway on node0 is running out of connections"
              action: "Check whether clients are leaking connections, or add gateways."
              runbook: deploy/docs/troubleshooting.md#a-gateway-is-running-out-of-connections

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
              summary: "no gateway process is responding"
              action: "Start the processes. If they are running, check that Prometheus can discover and reach them."
              runbook: deploy/docs/troubleshooting.md#a-process-does-not-respond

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
              summary: "the backup target of n0 is failing or not responding"
              action: "Run `norikvctl backup list` and `norikvctl operations` to see the error, then check the mount or the S3 server."
              runbook: deploy/docs/troubleshooting.md#the-backup-target-is-failing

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
              action: "Check `norikvctl backup schedule` and `norikvctl operations`."
              runbook: deploy/docs/troubleshooting.md#there-is-no-recent-backup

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
              summary: "the cluster no longer reports a good backup"
              action: "Check that an admin process is running, and run `norikvctl backup list`."
              runbook: deploy/docs/troubleshooting.md#there-is-no-recent-backup

  - interval: 1m
    name: NorikvBackupUnreachable
    input_series:
      - {series: 'backup_missing{node_id="n0"}', values: '0x5 1x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvBackupUnreachable
      - eval_time: 10m
        alertname: NorikvBackupUnreachable
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "backups are missing from the target, so nothing is deleted"
              action: "Run `norikvctl backup list`, and bring back or delete the unreachable backups."
              runbook: deploy/docs/troubleshooting.md#backups-are-unreachable

  - interval: 1m
    name: NorikvBackupLifecycleRule
    input_series:
      - {series: 'backup_lifecycle_rule{node_id="n0"}', values: '0x5 1x5'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvBackupLifecycleRule
      - eval_time: 10m
        alertname: NorikvBackupLifecycleRule
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "a lifecycle rule of the target expires or archives the files of backups"
              action: "Exclude the backup target from the rule, and create a backup."
              runbook: deploy/docs/troubleshooting.md#a-lifecycle-rule-affects-the-backups

  - interval: 1m
    name: NorikvBackupDeletionSuspended
    input_series:
      - {series: 'backup_deletion_suspended{node_id="n0"}', values: '0x5 1x5'}
      - {series: 'backup_deletion_suspended{node_id="n1"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 4m
        alertname: NorikvBackupDeletionSuspended
      - eval_time: 10m
        alertname: NorikvBackupDeletionSuspended
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "backup deletion is suspended because of a second writer, a recovery or a salvage"
              action: "Stop any clone or give it another target, and then run `norikvctl backup resume-deletion`."
              runbook: deploy/docs/troubleshooting.md#backup-deletion-is-suspended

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
              summary: "a verify operation has failed"
              action: "Run `norikvctl operations` to see the error."
              runbook: deploy/docs/troubleshooting.md#a-backup-or-verification-fails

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
              summary: "a listener is insecure (anonymous)"
              action: "Set a cluster secret, enable TLS and revoke anonymous access."
              runbook: deploy/docs/troubleshooting.md#a-listener-is-insecure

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
              action: "Search the node's log for `rejected peer`, and check the seeds."
              runbook: deploy/docs/troubleshooting.md#peers-are-rejected

  - interval: 1m
    name: NorikvKeyspaceQuota
    input_series:
      - {series: 'gateway_etcd_quota_writes_total{node_id="n0",state="near"}', values: '0+3x20'}
      - {series: 'gateway_etcd_quota_writes_total{node_id="n0",state="exceeded"}', values: '5x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvKeyspaceQuota
        exp_alerts:
          - exp_labels: {severity: warning, state: near}
            exp_annotations:
              summary: "the quota of a keyspace is nearly used up"
              action: "Find the keyspace with `norikvctl keyspace list`, and raise its quota or compact it."
              runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota

  - interval: 1m
    name: NorikvKeyspaceNearQuota and NorikvKeyspaceOverQuota
    input_series:
      - {series: 'norikv_keyspace_size_bytes{keyspace="near",instance="a"}', values: '90x20'}
      - {series: 'norikv_keyspace_quota_bytes{keyspace="near",instance="a"}', values: '100x20'}
      - {series: 'norikv_keyspace_size_bytes{keyspace="near",instance="b"}', values: '90x20'}
      - {series: 'norikv_keyspace_quota_bytes{keyspace="near",instance="b"}', values: '100x20'}
      - {series: 'norikv_keyspace_size_bytes{keyspace="full"}', values: '101x20'}
      - {series: 'norikv_keyspace_quota_bytes{keyspace="full"}', values: '100x20'}
      - {series: 'norikv_keyspace_size_bytes{keyspace="small"}', values: '80x20'}
      - {series: 'norikv_keyspace_quota_bytes{keyspace="small"}', values: '100x20'}
      - {series: 'norikv_keyspace_size_bytes{keyspace="unlimited"}', values: '1000x20'}
      - {series: 'gateway_etcd_quota_writes_total{node_id="n0",state="near"}', values: '0+3x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvKeyspaceNearQuota
        exp_alerts:
          - exp_labels: {severity: warning, keyspace: near}
            exp_annotations:
              summary: "keyspace near uses 90% of its quota"
              action: "Raise its quota, or have its clients delete keys and compact their history."
              runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota
      - eval_time: 20m
        alertname: NorikvKeyspaceOverQuota
        exp_alerts:
          - exp_labels: {severity: critical, keyspace: full}
            exp_annotations:
              summary: "keyspace full is above its quota, so its puts fail"
              action: "Raise its quota, or have its clients delete keys and compact their history."
              runbook: deploy/docs/troubleshooting.md#a-keyspace-is-near-or-above-its-quota
      - eval_time: 20m
        alertname: NorikvKeyspaceQuota

  - interval: 1m
    name: NorikvKeyspaceUnavailable
    input_series:
      - {series: 'norikv_keyspace_available{keyspace="shop",instance="a"}', values: '0x20'}
      - {series: 'norikv_keyspace_available{keyspace="blog",instance="a"}', values: '0x20'}
      - {series: 'norikv_keyspace_available{keyspace="blog",instance="b"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvKeyspaceUnavailable
        exp_alerts:
          - exp_labels: {severity: warning, keyspace: shop}
            exp_annotations:
              summary: "keyspace shop cannot serve its clients"
              action: "Run `norikvctl status` and `norikvctl keyspace list`."
              runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

  - interval: 1m
    name: NorikvKeyspaceErrors
    input_series:
      - {series: 'norikv_keyspace_errors_total{keyspace="shop",node_id="n0",instance="a"}', values: '0+10x20'}
      - {series: 'norikv_keyspace_errors_total{keyspace="shop",node_id="n0",instance="b"}', values: '0+10x20'}
      - {series: 'norikv_keyspace_requests_total{keyspace="shop",node_id="n0",status="overloaded",instance="a"}', values: '0+10x20'}
      - {series: 'norikv_keyspace_requests_total{keyspace="shop",node_id="n1",status="success",instance="a"}', values: '0+90x20'}
      - {series: 'norikv_keyspace_errors_total{keyspace="blog",node_id="n0"}', values: '0+1x20'}
      - {series: 'norikv_keyspace_requests_total{keyspace="blog",node_id="n0",status="success"}', values: '0+99x20'}
      - {series: 'norikv_keyspace_errors_total{keyspace="idle",node_id="n0"}', values: '7x20'}
      - {series: 'norikv_keyspace_requests_total{keyspace="idle",node_id="n0",status="denied"}', values: '7x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvKeyspaceErrors
        exp_alerts:
          - exp_labels: {severity: warning, keyspace: shop}
            exp_annotations:
              summary: "10% of the requests of keyspace shop fail"
              action: "Look up their status in the dashboard, and search the gateways' logs for `rejected requests`."
              runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

  - interval: 1m
    name: NorikvKeyspaceSlow
    input_series:
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="shop",le="1"}', values: '0+95x20'}
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="shop",le="4"}', values: '0+100x20'}
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="shop",le="+Inf"}', values: '0+100x20'}
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="blog",le="1"}', values: '0+995x20'}
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="blog",le="4"}', values: '0+1000x20'}
      - {series: 'norikv_keyspace_request_duration_seconds_bucket{keyspace="blog",le="+Inf"}', values: '0+1000x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvKeyspaceSlow
        exp_alerts:
          - exp_labels: {severity: warning, keyspace: shop}
            exp_annotations:
              summary: "more than 1% of the requests of keyspace shop take longer than a second"
              action: "Run `norikvctl top` to see whether this keyspace or another one keeps its node busy."
              runbook: deploy/docs/troubleshooting.md#the-requests-of-a-keyspace-fail-or-are-slow

  - interval: 1m
    name: NorikvKeyspaceMetricsMissing
    input_series:
      - {series: 'up{job="norikv-keyspaces",instance="a"}', values: '0x30'}
      - {series: 'up{job="norikv-keyspaces",instance="b"}', values: '1x19 0x10'}
    alert_rule_test:
      - eval_time: 19m
        alertname: NorikvKeyspaceMetricsMissing
      - eval_time: 30m
        alertname: NorikvKeyspaceMetricsMissing
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Prometheus cannot scrape the usage of the keyspaces, so their alerts cannot fire"
              action: "Check the error of the target in Prometheus. The job must send the metrics token."
              runbook: deploy/docs/troubleshooting.md#the-usage-of-the-keyspaces-is-missing

  - interval: 1m
    name: NorikvTokenExpires
    input_series:
      - {series: 'gateway_user_tokens{node_id="n0",state="expiring"}', values: '2x20'}
      - {series: 'gateway_user_tokens{node_id="n1",state="expiring"}', values: '2x20'}
      - {series: 'gateway_user_tokens{node_id="n0",state="expired"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: NorikvTokenExpires
        exp_alerts:
          - exp_labels: {severity: warning, state: expiring}
            exp_annotations:
              summary: "the tokens of 2 users are expiring"
              action: "Find the users with `norikvctl user list`, and rotate their tokens or remove them."
              runbook: deploy/docs/troubleshooting.md#a-token-is-about-to-expire-or-has-expired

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
              action: "Replace the certificate. No restart is needed."
              runbook: deploy/docs/troubleshooting.md#a-certificate-is-about-to-expire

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
              action: "Correct the settings that the node's log names."
              runbook: deploy/docs/troubleshooting.md#settings-differ-from-the-cluster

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
              summary: "n1 cannot load its TLS files and would fail to restart"
              action: "Check the gateway's log for the reason, and correct the files."
              runbook: deploy/docs/troubleshooting.md#the-tls-files-cannot-be-loaded
