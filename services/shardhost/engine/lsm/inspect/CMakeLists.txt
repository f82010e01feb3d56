nk_library(lsm_inspect LAYER 3
  SOURCES database.c scan_block.c manifest.c report.c source.c table.c
  DEPS lsm nk_env nk_base)
