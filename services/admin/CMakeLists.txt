add_subdirectory(backup/archive)
nk_library(admin LAYER 8
  SOURCES admin.c api.c
    backup/backup_set.c
    backup/create.c backup/cron.c backup/deletion.c backup/exposure.c backup/locations.c
    backup/manager.c backup/newest_backups.c backup/ownership.c backup/queue_hooks.c
    backup/restore.c backup/restore_keyspaces.c
    backup/restore_space.c
    backup/retention.c backup/schedules.c backup/retrying_target.c backup/transfer_windows.c
    backup/verify.c
    jobs/maintenance.c jobs/queue.c jobs/runner.c
    placement/describe.c placement/downtime.c placement/loop.c placement/observer.c
    recovery/closure.c recovery/lost_stores.c recovery/plan.c recovery/reports.c
    recovery/round.c recovery/shard_plan.c
    state/admin_state.c state/identity.c state/messages.c state/system_record.c state/user_pager.c
    state/user_claims.c state/user_index.c state/user_limits.c state/user_views.c
    state/issuers.c
    state/keyspace_survey.c state/keyspaces.c state/stability.c state/users.c
  DEPS archive checkpoint_reader raft_configuration placement nk_secret nk_rpc nk_view nk_bus
    nk_tls nk_registry nk_service nk_observe nk_config nk_proto nk_env nk_base)
nk_layers(admin . placement,recovery backup jobs state)
add_subdirectory(backup/target)
