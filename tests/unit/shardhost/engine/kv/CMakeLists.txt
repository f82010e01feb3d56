nk_unit_test(kv HEAVY
  SOURCES apply_test.c clock_test.c command_test.c expire_test.c prefetch_test.c kv_test.c model.c model_test.c replay_test.c
    restore_test.c scan_test.c session_test.c store.c sweep_test.c touch_test.c txn_test.c
    keyspace_test.c ../../test_keyspace.c
  DEPS kv nk_etcd_file sim_fs)
