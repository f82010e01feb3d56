nk_library(nk_rpc LAYER 7 SOURCES calls.c rpc_client.c rpc_link.c rpc_relay.c
  DEPS nk_view nk_service nk_config nk_observe nk_proto nk_env nk_base)
