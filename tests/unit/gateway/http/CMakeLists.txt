nk_unit_test(gateway_http
  SOURCES etag_test.c fixture.c http_test.c json_request_test.c message_test.c origin_test.c
    percent_test.c query_test.c
    request_test.c watch_format_test.c
  DEPS gateway_http unit_fake_env)
