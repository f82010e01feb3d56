nk_unit_test(http
  SOURCES defer_test.c fixture.c framing_test.c head_test.c routes_test.c server_test.c
    stream_test.c turns_test.c ../tls/authority.c
  DEPS nk_http nk_env_posix SYSTEM ssl crypto)
