nk_library(nk_cluster LAYER 4
  SOURCES bus.c calls.c cluster.c cluster_registry.c cluster_settings.c cluster_view.c
          cluster_wire.c evidence.c gossip_search.c gossip_client.c rpc_client.c rpc_link.c
          rpc_relay.c
  DEPS nk_service placement nk_secret nk_config nk_observe nk_proto nk_env nk_base)
