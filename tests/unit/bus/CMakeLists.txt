nk_unit_test(bus SOURCES bus_test.c DEPS nk_bus unit_fake_env)
