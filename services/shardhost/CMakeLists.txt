add_subdirectory(engine/lineage)
add_subdirectory(engine/liveness)
add_subdirectory(engine/raft/configuration)
add_subdirectory(engine/raft)
add_subdirectory(engine/raftlog)
add_subdirectory(engine/lsm)
add_subdirectory(engine/lsm/inspect)
add_subdirectory(engine/kv)
add_subdirectory(engine/checkpoint_reader)
add_subdirectory(control/bootstrap/discovery)

nk_library(shardhost LAYER 8
  SOURCES
    housekeeping.c inspect.c release_gate.c shardhost.c shutdown.c
    api/backup_ops.c api/dispatch.c api/get.c api/read.c api/health_report.c api/host_problems.c api/peer_messages.c
      api/operations.c api/remove_node.c api/leader_transfer.c api/watch_poll.c
      api/comparison_ops.c api/load.c api/release_data.c api/renewals.c api/retry_window.c
      api/manual_move.c api/ownership.c api/placement_ops.c api/recovery_ops.c
      api/inline_values.c api/keyspace.c api/keyspace_export.c
      api/leases.c api/scan.c api/scan_shards.c api/txn_read.c api/write.c
    salvage/salvage.c
    control/bootstrap/bootstrap.c control/bootstrap/initial_replicas.c control/group_plan.c
      control/joins.c control/evacuation.c control/registry_leader.c control/registry_seed.c
      control/replica_repair.c control/planned_stops.c control/removal_check.c
      control/group_change.c control/group_review.c control/leader_balance.c control/replica_move.c
      control/stalled_copies.c control/store_list.c
    maintenance/compaction.c maintenance/log_truncation.c maintenance/scrub.c
      maintenance/disk_space.c maintenance/expiration.c maintenance/keyspace_review.c
      maintenance/lease_expiration.c maintenance/lease_handover.c maintenance/lease_load.c
      maintenance/lease_table.c maintenance/tenant_margin.c maintenance/tenant_sizes.c
      maintenance/tenant_space.c
    lifecycle/destroy.c lifecycle/lifecycle.c lifecycle/readiness.c lifecycle/startup.c
      lifecycle/data_dir.c lifecycle/replay.c lifecycle/replica_id_writer.c lifecycle/store_reset.c
      lifecycle/lost_data.c lifecycle/remains.c
    catchup/entry_cache.c catchup/log_sender.c catchup/snapshot_links.c
      catchup/snapshot_installer.c catchup/snapshot_source.c catchup/snapshot_space.c
    repair/comparison.c repair/data_hash.c repair/rebuild.c repair/release_check.c
      repair/set_aside.c repair/verification.c
    replica/apply.c replica/change_history.c replica/clock_anchors.c replica/clock_command.c
      replica/commit_records.c replica/keyspace_usage.c
      replica/copy_space.c replica/disk_pressure.c replica/known_faults.c replica/leader_events.c
      replica/log_clock.c replica/missed_writes.c replica/propose.c replica/quarantine.c
      replica/read_index.c replica/replica.c replica/report.c replica/requests.c
      replica/scan_snapshots.c replica/shard_condition.c replica/status.c replica/step.c
      replica/scheduler.c replica/table_read.c replica/warming.c replica/work_queues.c
      replica/write_rate.c replica/write_response.c
    membership/clock_offsets.c membership/cluster_version.c membership/fencing.c
      membership/former_peers.c membership/membership.c membership/peer_addresses.c
    transport/peer_link.c transport/peer_stream.c transport/peers.c transport/peers_lineage.c
      transport/peers_connect.c transport/peers_probe.c transport/peers_receive.c
      transport/peers_send.c transport/peers_status.c transport/pending.c transport/raft_codec.c
      transport/relay.c transport/replies.c
    store/bootstrap_record.c store/condition.c store/disk.c store/disk_stall.c
      store/sync_latency.c
      store/group_commit.c store/identity.c store/meta_value.c store/replica_ids.c
    metrics/metrics.c
  DEPS kv lsm raft lineage liveness discovery placement raftlog nk_view nk_bus nk_registry
    nk_service nk_proto nk_config nk_observe nk_env nk_base)

nk_layers(shardhost . salvage api control maintenance lifecycle catchup repair replica membership
  host transport store metrics engine)
