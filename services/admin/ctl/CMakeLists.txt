add_subdirectory(json)
nk_program(norikvctl
  SOURCES main.c admin_call.c credentials.c http.c kv.c options.c output.c
    repair.c view.c
    batcher.c lines.c progress.c scanner.c
    commands/delete_prefix.c commands/import.c commands/incr.c commands/scan.c commands/txn.c
    grpc/attempt.c grpc/call.c grpc/pipeline.c grpc/stream.c
    commands/backup.c commands/delete.c commands/get.c commands/inspect.c commands/nodes.c
    commands/ok_to_stop.c commands/operations.c commands/put.c commands/remove.c commands/restore.c
    commands/schedule.c commands/shards.c commands/status.c commands/transfer.c commands/user.c
    commands/version.c
    commands/maintenance.c
    commands/lock.c commands/watch.c guard.c watcher.c
    commands/debug_bundle.c tar.c
  DEPS ctl_json lsm_inspect raftlog nk_env_posix nk_data_json nk_secret nk_cluster nk_service
    nk_proto nk_config nk_env nk_base
  SYSTEM grpc gpr curl)
install(TARGETS norikvctl)
