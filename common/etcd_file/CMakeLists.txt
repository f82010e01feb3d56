nk_library(nk_etcd_file LAYER 4 SOURCES bolt_writer.c snapshot_writer.c
  DEPS nk_proto nk_base
  SYSTEM crypto)
