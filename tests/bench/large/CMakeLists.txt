# The load generators of tests/bench/large_data. They differ only in the store that they address.
set(ctl ${PROJECT_SOURCE_DIR}/services/ctl)
set(sources main.c dataset.c ${PROJECT_SOURCE_DIR}/tests/bench/engine/process.c
  ${ctl}/client/clock.c ${ctl}/client/credentials.c ${ctl}/client/interrupt.c ${ctl}/options.c
  ${ctl}/output.c)
set(deps loadgen nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base)
nk_program(bench_large
  SOURCES norikv.c ${sources} ${ctl}/client/grpc/attempt.c ${ctl}/client/grpc/pool.c
  DEPS ${deps} SYSTEM grpc gpr)
if(NK_SANITIZE)
  return()
endif()
if(NK_ROCKSDB_INCLUDE AND NK_ROCKSDB)
  nk_program(bench_large_rocksdb SOURCES rocksdb.c ${sources} DEPS ${deps} SYSTEM ${NK_ROCKSDB})
endif()
if(TARGET norikv-server)
  add_test(NAME bench.large_data COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/large_test.py)
  set_tests_properties(bench.large_data PROPERTIES
    LABELS bench PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 600
    ENVIRONMENT NK_BUILD_DIR=${PROJECT_BINARY_DIR})
endif()
