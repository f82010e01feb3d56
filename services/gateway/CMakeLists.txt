nk_library(gateway LAYER 8
  SOURCES frontend.c gateway.c health_poller.c loop.c metrics.c watch_kinds.c
    api/admin_proxy.c api/batch.c api/cluster_watch.c api/ok_to_stop.c
    api/load.c api/problem_queries.c api/scan_merge.c api/scans.c
    etcd/calls.c etcd/elections.c etcd/errors.c etcd/feed.c etcd/keyspace_client.c
    etcd/keyspace_change.c etcd/keyspace_states.c etcd/range_stream.c etcd/snapshot_stream.c
    etcd/keyspaces.c etcd/members.c etcd/txn.c etcd/txn_response.c etcd/watches.c
    etcd/usage_counters.c etcd/usage_meter.c etcd/usage_query.c
    locks/lock_queue.c locks/lock_waits.c
    watch/backfill.c watch/catch_up.c watch/event_queue.c watch/feed.c
    watch/heartbeats.c
    watch/key_watches.c watch/messages.c watch/range_cover.c watch/range_index.c
    watch/resume_token.c watch/subscription.c watch/token_issuer.c
    health/advice.c health/cluster_health.c health/health_events.c health/monitor.c
    health/problems.c
    routing/dispatcher.c routing/inflight.c routing/node_query.c routing/retry_policy.c
    routing/router.c
    auth/audit_action.c auth/authorizer.c auth/user_cache.c auth/user_table.c auth/users.c
    request/range.c request/rate_limit.c request/scan_query.c
    request/outcome.c request/scheduler.c request/token.c
    request/operations.c request/pipeline_calls.c request/status.c request/watch_response.c
    request/deadlines.c request/op_list.c request/txn.c request/validation.c
    auth/issuers.c
  DEPS nk_tls nk_accounts nk_secret nk_rpc nk_view nk_bus nk_registry nk_service nk_proto nk_config nk_observe nk_env
    nk_etcd_file placement nk_base)
add_subdirectory(grpc)
add_subdirectory(http)
add_subdirectory(node_metrics)
nk_layers(gateway grpc,http,node_metrics . etcd api locks watch health routing auth request)
