nk_unit_test(config
  SOURCES loading.c address_test.c check_test.c config_test.c listen_test.c memory_test.c
    parse_test.c path_test.c print_test.c value_test.c
  DEPS nk_config)
