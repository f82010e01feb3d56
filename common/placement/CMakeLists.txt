nk_library(placement LAYER 2 PURE SOURCES placement.c DEPS nk_base)
