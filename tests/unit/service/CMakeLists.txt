nk_unit_test(service
  SOURCES health_test.c json_test.c meta_writer_test.c shared_bytes_test.c service_test.c
          shard_list_test.c version_test.c
  DEPS nk_service unit_fake_env)
