nk_library(nk_env_zmq LAYER 9
  SOURCES channel.c authenticator.c net_zmq.c run_zmq.c
  DEPS nk_base nk_env nk_observe nk_secret nk_service
  SYSTEM czmq zmq)
