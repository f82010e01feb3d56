nk_library(admin_target LAYER 9
  SOURCES credentials.c credentials_file.c http.c s3.c signature.c target.c xml.c
  DEPS archive nk_secret nk_service nk_config nk_env nk_base
  SYSTEM curl expat jansson crypto)
