nk_unit_test(swim SOURCES agreement_test.c latency_test.c forge.c lan.c swim_test.c DEPS swim)
