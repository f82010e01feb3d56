nk_library(nk_tls LAYER 7
  SOURCES authority.c files.c probe.c stream.c support.c trust.c verify.c x509.c
  DEPS nk_base nk_env nk_config nk_observe nk_service
  SYSTEM ssl crypto)
