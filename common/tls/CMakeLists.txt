nk_library(nk_tls LAYER 7
  SOURCES files.c probe.c stream.c support.c
  DEPS nk_base nk_env nk_config nk_observe nk_service
  SYSTEM ssl crypto)
