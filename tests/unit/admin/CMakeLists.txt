nk_unit_test(admin
  SOURCES admin_test.c backup/archive/archive_test.c backup/cron_test.c backup/pace_test.c
    backup/retention_test.c backup/target_guard_test.c recovery/plan_test.c
    recovery/shard_plan_test.c state/identity_test.c
  DEPS admin sim_fs unit_fake_env)

# This program replaces the RPC client with an in-memory system shard.
nk_unit_test(admin_user_store SOURCES state/user_store_test.c DEPS admin unit_fake_env)
target_link_options(unit_admin_user_store PRIVATE
  LINKER:--wrap=nk_call_begin LINKER:--wrap=nk_call_cancel)

# This program replaces the gRPC and HTTP clients of norikvctl with stubs.
set(ctl ${PROJECT_SOURCE_DIR}/services/admin/ctl)
nk_unit_test(ctl
  SOURCES ctl/shard_list_test.c ctl/view_test.c ${ctl}/commands/nodes.c ${ctl}/credentials.c
    ${ctl}/options.c ${ctl}/output.c ${ctl}/clock.c ${ctl}/shard_list.c ${ctl}/view.c
  DEPS ctl_json nk_env_posix nk_secret nk_cluster nk_service nk_proto nk_config nk_env nk_base)

nk_unit_test(loadgen SOURCES ctl/loadgen_test.c DEPS loadgen)
