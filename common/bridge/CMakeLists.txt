nk_library(nk_bridge LAYER 8
  SOURCES bridge.c listener.c pacer.c poller.c
  DEPS nk_accounts nk_base nk_env nk_service nk_tls)
