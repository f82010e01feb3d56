nk_library(checkpoint_reader LAYER 4 SOURCES checkpoint_reader.c DEPS kv lsm nk_env nk_base)
