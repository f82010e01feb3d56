nk_library(nk_http LAYER 9
  SOURCES access.c exchange.c head.c http.c json_body.c link.c routes.c stream.c turns.c
  DEPS nk_accounts nk_base nk_bridge nk_config nk_env nk_observe nk_secret nk_service nk_tls
  SYSTEM microhttpd)
