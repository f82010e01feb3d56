nk_library(loadgen LAYER 4
  SOURCES latency.c loadgen.c protocol.c results.c workload.c zipfian.c
  DEPS nk_service nk_proto nk_base SYSTEM m)
