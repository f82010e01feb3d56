nk_library(discovery FLOOR 2 PURE SOURCES discovery.c DEPS nk_base)
