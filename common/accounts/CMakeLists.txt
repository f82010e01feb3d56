nk_library(nk_accounts LAYER 4
  SOURCES accounts.c
  DEPS nk_base nk_env nk_service)
