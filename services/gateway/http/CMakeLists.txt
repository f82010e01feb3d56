nk_library(gateway_http LAYER 9
  SOURCES call.c console.c etag.c etcd_call.c etcd_routes.c http.c json_call.c json_request.c
    message.c origin.c pages.c percent.c query.c request.c usage_metrics.c watch.c watch_format.c
  DEPS gateway nk_accounts nk_data_json nk_secret nk_registry nk_service nk_proto nk_config nk_observe nk_env nk_base)

# The scripts form one module, in which a file may use the declarations of the files before it.
set(scripts
  console/dom.js console/format.js console/bytes.js console/names.js console/route.js console/api.js
  console/feeds.js console/commands.js console/chart.js console/cluster.js console/traffic.js
  console/shard_map.js console/keyspace_status.js console/keyspace_summary.js console/keyspace_page.js
  console/keyspaces.js console/sources.js console/listing.js console/value.js
  console/editor.js console/key_feed.js console/key_detail.js console/key_list.js console/main.js)
set(module ${CMAKE_CURRENT_BINARY_DIR}/console.js)
add_custom_command(OUTPUT ${module}
  COMMAND ${CMAKE_COMMAND} "-DINPUTS=${scripts}" -DOUTPUT=${module} -P join_scripts.cmake
  DEPENDS ${scripts} join_scripts.cmake WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR} VERBATIM)
set_source_files_properties(console.c PROPERTIES OBJECT_DEPENDS ${module}
  COMPILE_OPTIONS --embed-dir=${CMAKE_CURRENT_BINARY_DIR})

# Debian's ccache does not notice a change of a file that #embed reads.
set_property(TARGET gateway_http PROPERTY C_COMPILER_LAUNCHER "")
