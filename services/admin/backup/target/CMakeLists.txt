nk_library(admin_target LAYER 9
  SOURCES s3.c target.c
  DEPS archive nk_secret nk_config nk_env nk_base
  SYSTEM curl expat)
