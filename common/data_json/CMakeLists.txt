nk_library(nk_data_json LAYER 4 SOURCES read.c write.c
  DEPS nk_service nk_secret nk_proto nk_base
  SYSTEM jansson)
