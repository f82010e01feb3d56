nk_library(nk_meta_lmdb LAYER 9 SOURCES meta_lmdb.c pages.c verify.c
  DEPS nk_service nk_env nk_base SYSTEM lmdb)
