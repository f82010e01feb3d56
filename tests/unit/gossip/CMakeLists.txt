add_subdirectory(swim)

nk_unit_test(gossip
  SOURCES epoch_test.c gossip_test.c http_test.c nodes_test.c process_table_test.c
          resolver_test.c view_test.c wire_test.c
  DEPS gossip unit_fake_env)
