nk_library(archive LAYER 3
  SOURCES catalog.c directory.c manifest.c object.c tree.c
  DEPS lsm nk_secret nk_proto nk_env nk_base
  SYSTEM crypto)
