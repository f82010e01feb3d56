nk_library(node_metrics LAYER 9
  SOURCES node_metrics.c
  DEPS gateway nk_observe nk_config nk_env nk_base
  SYSTEM curl)
