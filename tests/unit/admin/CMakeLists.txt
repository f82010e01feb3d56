nk_unit_test(admin
  SOURCES admin_test.c placement/downtime_test.c
    backup/archive/archive_test.c backup/archive/directory_test.c
    backup/cron_test.c backup/exposure_test.c
    backup/retention_test.c backup/retrying_target_test.c
    backup/target/credentials_file_test.c backup/target/target_test.c recovery/closure_test.c
    recovery/plan_test.c recovery/shard_plan_test.c state/identity_test.c
  DEPS admin admin_target sim_fs unit_fake_env)

# These programs replace the RPC client with an in-memory system shard.
nk_unit_test(admin_user_pages SOURCES state/user_pager_test.c DEPS admin gateway unit_fake_env)
target_link_options(unit_admin_user_pages PRIVATE
  LINKER:--wrap=nk_call_begin LINKER:--wrap=nk_call_cancel)
nk_unit_test(admin_users SOURCES state/users_test.c DEPS admin unit_fake_env)
target_link_options(unit_admin_users PRIVATE
  LINKER:--wrap=nk_call_begin LINKER:--wrap=nk_call_cancel
  LINKER:--wrap=nk_gossip_client_cluster LINKER:--wrap=nk_cluster_version)

# This program runs the steps of a job synchronously, on an admin state in memory.
nk_unit_test(admin_deletion SOURCES backup/deletion_test.c DEPS admin sim_fs unit_fake_env)
target_link_options(unit_admin_deletion PRIVATE
  LINKER:--wrap=system_record_value LINKER:--wrap=system_record_save LINKER:--wrap=backup_target
  LINKER:--wrap=task_run_on_worker LINKER:--wrap=task_save)
