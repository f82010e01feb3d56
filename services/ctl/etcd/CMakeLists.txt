nk_library(ctl_etcd LAYER 8 SOURCES bolt.c snapshot.c DEPS nk_etcd_file nk_proto nk_base SYSTEM crypto)
