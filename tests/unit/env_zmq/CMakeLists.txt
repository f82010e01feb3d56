nk_unit_test(env_zmq SOURCES bind_test.c links_test.c secret_test.c
  DEPS nk_env_zmq nk_observe nk_env nk_base SYSTEM zmq)
