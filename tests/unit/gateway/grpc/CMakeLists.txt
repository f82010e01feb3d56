nk_unit_test(gateway_grpc
  SOURCES bridge_rig.c bridge_test.c frames_test.c pacer_test.c ../connection.c ../../tls/authority.c
  DEPS gateway_grpc SYSTEM ssl crypto)
