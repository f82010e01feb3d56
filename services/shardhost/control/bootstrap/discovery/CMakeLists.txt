nk_library(discovery LAYER 2 PURE SOURCES discovery.c DEPS nk_base)
