nk_library(ctl_json LAYER 8 SOURCES health_page.c import_entry.c import_line.c targets_page.c
  DEPS nk_data_json nk_secret nk_service nk_proto nk_base SYSTEM jansson)
