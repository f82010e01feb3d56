nk_library(nk_view LAYER 6
  SOURCES cluster.c cluster_view.c cluster_wire.c gossip_client.c gossip_search.c
  DEPS nk_bus nk_registry nk_service nk_config nk_observe nk_proto nk_env nk_base)
