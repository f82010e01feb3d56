set(check ${PROJECT_SOURCE_DIR}/tests/sim/check)
nk_unit_test(check
  SOURCES linearizable_test.c ${check}/linearizable.c ${check}/register.c ${check}/visited_set.c
  DEPS nk_base)
