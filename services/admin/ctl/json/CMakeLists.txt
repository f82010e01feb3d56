nk_library(ctl_json LAYER 5 SOURCES health_page.c targets_page.c
  DEPS nk_service nk_base SYSTEM jansson)
