nk_library(kv LAYER 3
  SOURCES apply.c change.c command.c divergence.c expiration_index.c expire.c fetch.c key_ops.c kv.c
    outcome.c prefetch.c records.c restore.c scan.c session.c sweep.c sweep_request.c
  DEPS lsm nk_proto nk_base nk_env)
