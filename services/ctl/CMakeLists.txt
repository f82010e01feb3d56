add_subdirectory(json)
add_subdirectory(loadgen)
nk_program(norikvctl
  SOURCES
    admin_call.c batcher.c clock.c credentials.c guard.c http.c kv.c lines.c main.c options.c
    output.c placement_wait.c progress.c repair.c scanner.c tar.c view.c watcher.c
    interrupt.c load_driver.c retry_window.c import_input.c import_losses.c
    grpc/attempt.c grpc/call.c grpc/connection.c grpc/pipeline.c grpc/pool.c grpc/stream.c
    commands/bench.c commands/bench_report.c
    commands/backup.c commands/debug_bundle.c commands/delete.c commands/delete_prefix.c
    commands/get.c commands/import.c commands/incr.c commands/inspect.c commands/lock.c
    commands/maintenance.c commands/nodes.c commands/ok_to_stop.c commands/operations.c
    commands/put.c commands/remove.c commands/restore.c commands/scan.c commands/schedule.c
    commands/shards.c commands/status.c commands/transfer.c commands/txn.c commands/user.c
    commands/decommission.c commands/placement.c commands/recover.c commands/accept.c
    commands/compare.c record_diff.c commands/release_data.c
    commands/idempotency.c commands/touch.c commands/version.c commands/watch.c
    commands/cluster_version.c commands/top.c
  DEPS ctl_json lsm_inspect raftlog nk_env_posix nk_data_json nk_secret nk_registry nk_service
    loadgen nk_proto nk_config nk_env nk_base
  SYSTEM grpc gpr curl)
install(TARGETS norikvctl)
