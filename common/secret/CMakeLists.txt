nk_library(nk_secret LAYER 2
  SOURCES cipher.c encoding.c load.c seal.c secret.c token.c
  DEPS nk_base nk_env
  SYSTEM sodium)
