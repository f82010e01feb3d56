nk_library(lineage LAYER 2 PURE SOURCES history.c lineage.c DEPS nk_base)
