add_subdirectory(archive)
nk_library(admin FLOOR 4
  SOURCES admin.c api.c backup.c check.c cron.c identity.c journal.c locations.c messages.c
    operations.c ownership.c pace.c restore.c retention.c schedules.c target_guard.c throttle.c
    tidy.c trees.c users.c work.c
  DEPS archive kv lsm nk_secret nk_service nk_observe nk_config nk_proto nk_env nk_base)
add_subdirectory(target)
add_subdirectory(ctl)
