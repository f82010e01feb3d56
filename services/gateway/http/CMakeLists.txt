nk_library(gateway_http LAYER 9
  SOURCES call.c console.c etag.c etcd_call.c etcd_routes.c http.c json_call.c json_request.c
    message.c origin.c pages.c percent.c query.c request.c watch.c watch_format.c
  DEPS gateway nk_accounts nk_data_json nk_secret nk_service nk_proto nk_config nk_observe nk_env nk_base)

# The scripts form one module, in which a file may use the declarations of the files before it.
nk_embed(gateway_http http_console_script
  console/dom.js console/format.js console/bytes.js console/names.js console/route.js console/api.js
  console/feeds.js console/commands.js console/chart.js console/cluster.js console/traffic.js
  console/shard_map.js console/keyspaces.js console/sources.js console/listing.js console/value.js
  console/editor.js console/key_feed.js console/key_detail.js console/key_list.js console/main.js)
nk_embed(gateway_http http_console_style console/style.css)
nk_embed(gateway_http http_console_markup console/page.html)
