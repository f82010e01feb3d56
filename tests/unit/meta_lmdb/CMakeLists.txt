nk_unit_test(meta_lmdb SOURCES meta_lmdb_test.c DEPS nk_meta_lmdb nk_env nk_base SYSTEM lmdb
  EXHAUSTIVE meta_lmdb/bit_flip_*)
