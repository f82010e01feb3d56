set(page ${CMAKE_CURRENT_SOURCE_DIR}/status.html)
set_source_files_properties(status.S PROPERTIES
  COMPILE_DEFINITIONS STATUS_PAGE="${page}" OBJECT_DEPENDS ${page})

nk_library(gateway_http LAYER 6
  SOURCES call.c etag.c http.c json_call.c json_request.c message.c origin.c
    pages.c percent.c query.c request.c status.S watch.c watch_format.c
  DEPS gateway nk_data_json nk_secret nk_cluster nk_service nk_proto nk_config nk_observe nk_env nk_base)
