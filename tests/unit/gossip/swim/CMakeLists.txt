nk_unit_test(swim SOURCES agreement_test.c latency_test.c forge.c lan.c scale_test.c swim_test.c
  DEPS swim)
