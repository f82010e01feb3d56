nk_unit_test(gateway_grpc
  SOURCES connection_table_test.c read_scheduler_test.c relay_rig.c relay_test.c
  DEPS gateway_grpc SYSTEM gnutls)
