nk_library(archive LAYER 5
  SOURCES catalog.c directory.c inventory.c keys.c manifest.c object.c tree.c
  DEPS checkpoint_reader nk_registry nk_secret nk_proto nk_env nk_base
  SYSTEM crypto)
