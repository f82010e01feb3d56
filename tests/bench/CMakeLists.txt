# The load generator, which system tests also use, and the echo server that provides a baseline.
set(ctl ${PROJECT_SOURCE_DIR}/services/admin/ctl)
nk_program(bench_load
  SOURCES load.c protocols.c ${ctl}/clock.c ${ctl}/credentials.c ${ctl}/interrupt.c
    ${ctl}/load_driver.c ${ctl}/options.c ${ctl}/output.c
    ${ctl}/grpc/attempt.c ${ctl}/grpc/pool.c
  DEPS loadgen nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base
  SYSTEM grpc gpr)
if(NOT NK_SANITIZE)
  nk_program(bench_echo_server SOURCES echo_server.c SYSTEM grpc gpr)
endif()
add_subdirectory(engine)
