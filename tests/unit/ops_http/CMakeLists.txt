nk_unit_test(ops_http
  SOURCES defer_test.c fixture.c framing_test.c head_test.c ops_http_test.c routes_test.c
    stream_test.c
  DEPS nk_ops_http nk_env_posix)
