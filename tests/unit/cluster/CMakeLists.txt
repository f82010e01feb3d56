nk_unit_test(cluster
  SOURCES bus_test.c calls_test.c cluster_registry_test.c cluster_test.c cluster_view_test.c
          cluster_wire_test.c gossip_client_test.c rpc_link_test.c update_builder.c
  DEPS nk_cluster unit_fake_env)
