nk_unit_test(node_metrics SOURCES node_metrics_test.c DEPS node_metrics unit_fake_env)
