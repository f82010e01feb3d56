nk_library(nk_observe LAYER 2
  SOURCES accept.c merge.c process.c metrics.c render.c
  DEPS nk_base nk_env)
