add_subdirectory(swim)
nk_library(gossip LAYER 8
  SOURCES epoch.c gossip.c http.c swim_driver.c metrics.c peers.c processes.c process_table.c
          resolver.c view.c wire.c
  DEPS swim nk_view nk_bus nk_service nk_observe nk_config nk_proto nk_env nk_base)
