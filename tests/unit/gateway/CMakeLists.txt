nk_unit_test(gateway
  SOURCES check_test.c gateway_test.c inflight_test.c links_test.c metrics_test.c nodes.c
    dispatcher_test.c report_test.c retry_test.c router_test.c status_test.c utf8_test.c watch_test.c
    cluster_health_test.c reports.c wire_test.c
  DEPS gateway unit_fake_env)
