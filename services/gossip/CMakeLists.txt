add_subdirectory(swim)
nk_library(gossip LAYER 5
  SOURCES epoch.c gossip.c http.c membership.c metrics.c peers.c processes.c registry.c
          resolver.c view.c wire.c
  DEPS swim nk_cluster nk_service nk_observe nk_config nk_proto nk_env nk_base)
