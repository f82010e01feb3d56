nk_unit_test(gateway_grpc
  SOURCES connection_table_test.c read_scheduler_test.c bridge_rig.c bridge_test.c
  DEPS gateway_grpc SYSTEM gnutls)
