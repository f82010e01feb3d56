nk_library(gateway FLOOR 4
  SOURCES access.c admin_calls.c report.c check.c gateway.c inflight.c links.c metrics.c dispatcher.c retry.c router.c status.c
    cluster_health.c evidence.c health_events.c relays.c stop_checks.c users.c utf8.c watch.c wire.c
  DEPS nk_secret nk_service nk_proto nk_config nk_observe nk_env nk_base)
add_subdirectory(front_grpc)
add_subdirectory(front_http)
add_subdirectory(front_metrics)
