nk_library(ctl_health_page LAYER 5 SOURCES health_page.c DEPS nk_service nk_base SYSTEM jansson)
