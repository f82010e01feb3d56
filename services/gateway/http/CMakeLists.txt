nk_library(gateway_http LAYER 9
  SOURCES call.c etag.c etcd_call.c etcd_routes.c http.c json_call.c json_request.c
    message.c origin.c pages.c percent.c query.c request.c watch.c watch_format.c
  DEPS gateway nk_accounts nk_data_json nk_secret nk_service nk_proto nk_config nk_observe nk_env nk_base)
nk_embed(gateway_http http_status_html ${CMAKE_CURRENT_SOURCE_DIR}/status.html)
