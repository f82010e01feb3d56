# The load generator, which system tests also use, and the echo server that provides a baseline.
nk_program(bench_load SOURCES load.c workload.c DEPS gateway nk_base SYSTEM grpc gpr)
if(NOT NK_SANITIZE)
  nk_program(bench_echo_server SOURCES echo_server.c SYSTEM grpc gpr)
endif()
add_subdirectory(engine)
