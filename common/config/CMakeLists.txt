nk_library(nk_config LAYER 2
  SOURCES address.c check.c config.c error.c flags.c listen.c memory.c parse.c print.c set.c table.c value.c yaml_text.c
  DEPS nk_base SYSTEM yaml)
