nk_library(nk_registry LAYER 4
  SOURCES cluster_registry.c cluster_settings.c health_reports.c problem_list.c recovery.c registry_file.c
    user_list.c user_pages.c
  DEPS nk_service placement nk_config nk_proto nk_env nk_base)
