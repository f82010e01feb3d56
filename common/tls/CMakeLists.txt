nk_library(nk_tls LAYER 8
  SOURCES files.c session.c stream.c
  DEPS nk_base nk_env nk_config nk_observe
  SYSTEM gnutls)
