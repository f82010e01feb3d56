# Whole-system benchmark with its ceiling beside it: tests/bench/run (README.md).
nk_program(bench_load SOURCES load.c SYSTEM grpc gpr) # system tests use it, too
if(NOT NK_SANITIZE)
  nk_program(bench_echo_server SOURCES echo_server.c SYSTEM grpc gpr)
endif()
add_subdirectory(engine)
