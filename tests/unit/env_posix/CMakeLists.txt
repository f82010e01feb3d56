nk_unit_test(env_posix
  SOURCES clock_test.c fs_test.c listen_test.c lock_test.c log_test.c memory_test.c
    temp_dir.c process_test.c read_test.c udp_test.c worker_test.c
  DEPS nk_env_posix)
