nk_library(nk_service LAYER 3
  SOURCES audit.c bus.c calls.c published.c cluster.c cluster_registry.c cluster_settings.c
          cluster_view.c cluster_wire.c gossip_search.c health.c json.c member.c refusal.c
          relocation.c meta_writer.c service.c version.c
  DEPS placement nk_config nk_observe nk_proto nk_env nk_base)
