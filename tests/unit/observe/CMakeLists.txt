nk_unit_test(observe SOURCES accept_test.c merge_test.c metrics_test.c render_test.c DEPS nk_observe)
