add_subdirectory(health_page)
nk_program(norikvctl
  SOURCES main.c base64.c client_grpc.c cmd_delete.c cmd_get.c cmd_inspect.c cmd_nodes.c cmd_put.c cmd_shards.c
    cmd_status.c cmd_transfer.c cmd_remove.c cmd_ok_to_stop.c admin_call.c cmd_backup.c cmd_operations.c cmd_restore.c
    cmd_schedule.c cmd_user.c credentials.c http.c kv.c options.c output.c repair.c view.c
  DEPS ctl_health_page lsm_inspect raftlog nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base
  SYSTEM grpc gpr curl)
install(TARGETS norikvctl)
