# assert_posix.c is in no library: each program brings its own nk_assert_fail (nk_program).
nk_library(nk_env_posix FLOOR 5
  SOURCES wakeup.c clock_posix.c detached_posix.c fs_posix.c listen_posix.c lock_posix.c log_posix.c process_posix.c read_posix.c udp_posix.c worker_posix.c
  DEPS nk_base nk_config nk_env
  SYSTEM pthread)
