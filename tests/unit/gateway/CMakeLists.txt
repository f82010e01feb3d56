nk_unit_test(gateway
  SOURCES connection.c gateway_test.c metrics_test.c nodes.c
    api/batch_test.c api/cluster_watch_test.c api/scans_test.c api/scan_snapshots_test.c
    api/scan_merge_test.c auth/users_test.c request/token_test.c
    etcd/calls_test.c etcd/elections_test.c etcd/rig.c etcd/txn_test.c etcd/watches_test.c
    etcd/keyspace_change_test.c etcd/lease_access_test.c etcd/usage_meter_test.c
    health/cluster_health_test.c health/monitor_test.c health/reports.c
    routing/dispatcher_test.c routing/inflight_test.c
    routing/retry_policy_test.c routing/router_test.c
    request/deadlines_test.c request/status_test.c
    request/op_list_test.c request/txn_test.c request/validation_test.c
    request/rate_limit_test.c request/scheduler_test.c
    watch/key_watches_test.c watch/messages_test.c watch/ranges_test.c watch/rig.c
    locks/lock_queue_test.c
  DEPS gateway unit_fake_env)
add_subdirectory(grpc)
add_subdirectory(http)
add_subdirectory(node_metrics)
