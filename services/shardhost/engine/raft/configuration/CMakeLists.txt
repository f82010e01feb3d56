nk_library(raft_configuration LAYER 2 PURE SOURCES configuration.c DEPS nk_base)
