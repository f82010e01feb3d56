nk_library(lineage FLOOR 2 PURE SOURCES history.c lineage.c DEPS nk_base)
