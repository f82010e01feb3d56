nk_library(liveness LAYER 2 PURE SOURCES liveness.c ready.c stream.c support.c DEPS nk_base)
