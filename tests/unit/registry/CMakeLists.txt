nk_unit_test(registry SOURCES cluster_registry_test.c recovery_test.c DEPS nk_registry)
