nk_library(program LAYER 10
  SOURCES base.c credentials.c data_lock.c data_modes.c listeners.c probe.c role.c run_dir.c
    settings.c spare_space.c
  DEPS nk_env_zmq nk_http nk_bridge nk_meta_lmdb nk_env_posix nk_tls nk_registry nk_secret nk_service
    nk_accounts nk_observe nk_config nk_env nk_base
  SYSTEM jansson)
