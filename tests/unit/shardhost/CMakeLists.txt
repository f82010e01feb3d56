add_subdirectory(control/bootstrap/discovery)
add_subdirectory(engine/kv)
add_subdirectory(engine/lineage)
add_subdirectory(engine/liveness)
add_subdirectory(engine/lsm)
add_subdirectory(engine/raft)
add_subdirectory(engine/raftlog)

# The tests of the role are divided into programs of similar duration. A program runs its cases one
# at a time under a single timeout, so one program for all cases would exceed it under the sanitizers.
nk_unit_test(shardhost HEAVY
  SOURCES
    test_host.c shardhost_test.c test_cluster.c test_keyspace.c test_watch.c
    api/deferred_write_test.c api/dispatch_test.c api/get_test.c api/write_test.c
      api/load_test.c api/ownership_test.c api/restore_test.c api/scan_test.c
      api/keyspace_test.c api/leases_test.c api/read_test.c
      api/recovery_test.c api/scan_snapshot_test.c api/watch_poll_test.c
    replica/keyspace_usage_test.c replica/scheduler_test.c
    transport/peers_test.c transport/raft_codec_test.c transport/replies_test.c
    store/condition_test.c store/disk_test.c store/group_commit_test.c
      store/sync_latency_test.c
    maintenance/log_truncation_test.c maintenance/expiration_test.c maintenance/scrub_test.c
      maintenance/disk_space_test.c maintenance/tenant_space_test.c
    host/metrics_test.c
  DEPS shardhost unit_fake_env)

nk_unit_test(shardhost_replicas HEAVY
  SOURCES
    test_host.c test_cluster.c
    replica/copy_space_test.c replica/disk_pressure_test.c replica/log_clock_test.c
      replica/missed_writes_test.c replica/never_written_test.c
      replica/replica_test.c replica/replication_test.c replica/ttl_test.c
      replica/wrong_clock_test.c replica/change_history_test.c replica/commit_records_test.c
    repair/verification_test.c
  DEPS shardhost unit_fake_env
  EXHAUSTIVE shardhost_disk_pressure/*)

nk_unit_test(shardhost_lifecycle HEAVY
  SOURCES
    test_host.c test_cluster.c
    control/bootstrap/bootstrap_test.c control/evacuation_test.c control/paused_leader_test.c
    lifecycle/readiness_test.c lifecycle/startup_test.c lifecycle/replay_test.c
      lifecycle/reset_test.c lifecycle/salvage_test.c
    membership/cluster_version_test.c membership/fencing_test.c membership/membership_test.c
  DEPS shardhost unit_fake_env)

nk_unit_test(shardhost_copies HEAVY
  SOURCES
    test_host.c test_cluster.c
    catchup/catchup_test.c catchup/copy_budget_test.c catchup/snapshot_links_test.c
      catchup/snapshot_source_test.c
    repair/release_check_test.c
  DEPS shardhost unit_fake_env)

nk_unit_test(shardhost_moves HEAVY
  SOURCES test_host.c test_cluster.c control/replica_move_test.c
  DEPS shardhost unit_fake_env)
target_link_options(unit_shardhost_moves PRIVATE LINKER:--wrap=replica_size_bytes)
