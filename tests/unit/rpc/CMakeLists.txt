nk_unit_test(rpc SOURCES calls_test.c rpc_link_test.c ../view/update_builder.c
  DEPS nk_rpc unit_fake_env)
