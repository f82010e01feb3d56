add_subdirectory(etcd)
add_subdirectory(json)
add_subdirectory(loadgen)
nk_program(norikvctl
  SOURCES
    admin_call.c guard.c import_input.c import_losses.c kv.c lines.c load_driver.c main.c options.c
    output.c placement_wait.c progress.c repair.c scanner.c view.c watcher.c
    command_text.c confirm.c
    client/batcher.c client/clock.c client/credentials.c client/http.c client/interrupt.c
    client/retry_window.c client/grpc/attempt.c client/grpc/call.c client/grpc/connection.c
    client/grpc/pipeline.c client/grpc/pool.c client/grpc/stream.c
    commands/bench.c commands/bench_report.c
    commands/backup.c commands/debug_bundle.c commands/delete.c commands/delete_prefix.c
    commands/get.c commands/import.c commands/incr.c commands/inspect.c commands/lock.c
    commands/maintenance.c commands/nodes.c commands/ok_to_stop.c commands/operations.c
    commands/put.c commands/remove.c commands/restore.c commands/scan.c commands/schedule.c
    commands/shards.c commands/status.c commands/transfer.c commands/txn.c commands/user.c
    commands/decommission.c commands/placement.c commands/recover.c commands/accept.c
    commands/user_issuers.c issuer_file.c
    commands/apply.c apply/description.c apply/plan.c
    commands/compare.c record_diff.c commands/release_data.c
    commands/idempotency.c commands/touch.c commands/version.c commands/watch.c
    commands/cluster_version.c commands/top.c commands/keyspace.c commands/import_keyspace.c
    commands/export_keyspace.c commands/keyspace_read.c user_permissions.c
  DEPS checkpoint_reader ctl_etcd ctl_json lsm_inspect raftlog nk_env_posix nk_data_json nk_secret nk_registry
    nk_etcd_file nk_tls nk_service loadgen nk_proto nk_config nk_env nk_base
  # The plain name "archive" would refer to the library in services/admin/backup.
  SYSTEM grpc gpr curl yaml -larchive)
install(TARGETS norikvctl)
