nk_unit_test(view
  SOURCES cluster_test.c cluster_view_test.c cluster_wire_test.c gossip_client_test.c
    update_builder.c
  DEPS nk_view unit_fake_env)
