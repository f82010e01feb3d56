nk_library(placement LAYER 2 PURE SOURCES placement.c planner.c projection.c spare_capacity.c
  DEPS nk_base)
