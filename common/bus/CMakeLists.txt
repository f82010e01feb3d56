nk_library(nk_bus LAYER 5 SOURCES bus.c
  DEPS nk_registry nk_service nk_secret nk_config nk_observe nk_proto nk_env nk_base)
