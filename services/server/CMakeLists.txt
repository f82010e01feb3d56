nk_library(server LAYER 8
  SOURCES layout.c spawn_posix.c supervise.c
  DEPS nk_config nk_env nk_base)
nk_program(norikv-server
  SOURCES main.c children.c
  DEPS server program nk_env_posix nk_service nk_config nk_env nk_base)
# The `program` library also contains the main function of the roles. Without this option,
# norikv-server would depend on ZeroMQ, libmicrohttpd and LMDB although it never calls them.
target_link_options(norikv-server PRIVATE -Wl,--as-needed)
install(TARGETS norikv-server)
