nk_unit_test(discovery SOURCES discovery_test.c run_test.c DEPS discovery nk_base)
