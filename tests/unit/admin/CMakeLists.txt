nk_unit_test(admin
  SOURCES admin_test.c backup/archive/archive_test.c backup/cron_test.c backup/pace_test.c
    backup/retention_test.c backup/target_guard_test.c state/identity_test.c
  DEPS admin sim_fs unit_fake_env)
