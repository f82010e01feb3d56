nk_unit_test(placement SOURCES placement_test.c planner_test.c cluster_model.c
  DEPS placement nk_base)
