nk_unit_test(service
  SOURCES bus_test.c published_test.c cluster_test.c cluster_registry_test.c
    cluster_view_test.c cluster_wire_test.c health_test.c
    json_test.c member_test.c
    meta_writer_test.c service_test.c version_test.c update_builder.c
  DEPS nk_service unit_fake_env)
