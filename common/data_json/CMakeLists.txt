nk_library(nk_data_json LAYER 4 SOURCES etcd_read.c etcd_write.c read.c write.c
  DEPS nk_service nk_secret nk_proto nk_base
  SYSTEM jansson)
