nk_unit_test(admin SOURCES admin_test.c archive_test.c cron_test.c identity_test.c retention_test.c
  pace_test.c target_guard_test.c
  DEPS admin sim_fs unit_fake_env)
