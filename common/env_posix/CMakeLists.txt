# assert_posix.c and hash_key_posix.c are not part of the library, because the simulator replaces them.
nk_library(nk_env_posix LAYER 9
  SOURCES wakeup.c clock_posix.c detached_posix.c fs_posix.c listen_posix.c lock_posix.c log_posix.c memory_posix.c process_posix.c read_posix.c udp_posix.c worker_posix.c
  DEPS nk_base nk_config nk_env nk_service
  SYSTEM pthread)
