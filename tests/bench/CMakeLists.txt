# The load generator, which system tests also use, and the echo server that provides a baseline.
set(ctl ${PROJECT_SOURCE_DIR}/services/ctl)
nk_program(bench_load
  SOURCES load.c protocols.c ${ctl}/client/clock.c ${ctl}/client/credentials.c
    ${ctl}/client/interrupt.c ${ctl}/load_driver.c ${ctl}/options.c ${ctl}/output.c
    ${ctl}/client/grpc/attempt.c ${ctl}/client/grpc/pool.c
  DEPS loadgen nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base
  SYSTEM grpc gpr)
if(NOT NK_SANITIZE)
  nk_program(bench_echo_server SOURCES echo_server.c SYSTEM grpc gpr)
endif()

# Generates the load for the overload benchmark without the cost of a gRPC client.
nk_program(bench_flood
  SOURCES flood.c http2_client.c ${ctl}/client/clock.c ${ctl}/client/credentials.c
    ${ctl}/options.c ${ctl}/output.c
  DEPS loadgen nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base)

# Measures the planning time for a large cluster.
nk_program(bench_planner
  SOURCES planner.c ${PROJECT_SOURCE_DIR}/tests/unit/placement/cluster_model.c
  DEPS placement nk_base)

# Measures and grows clusters in the simulator.
if(TARGET norikv-sim AND NOT NK_SANITIZE)
  set(runtime check/replication.c env/corruption.c env/links.c env/meta.c env/net.c env/node.c
    env/process.c env/udp.c env/worker.c env/world.c)
  list(TRANSFORM runtime PREPEND ${PROJECT_SOURCE_DIR}/tests/sim/)
  nk_program(bench_simulated_scale SOURCES simulated_scale.c ${runtime}
    DEPS gateway shardhost gossip admin nk_rpc nk_service nk_proto nk_config nk_observe sim_env)
  add_test(NAME bench.simulated_scale COMMAND bench_simulated_scale --shards 64 --grow 3 8)
  set_tests_properties(bench.simulated_scale PROPERTIES LABELS bench TIMEOUT 600)
endif()

# Runs the mixed benchmark for a few seconds. Its fixed request rates are too high for sanitizers.
if(TARGET norikv-server AND NOT NK_SANITIZE)
  add_test(NAME bench.mixed COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/mixed_test.py)
  set_tests_properties(bench.mixed PROPERTIES
    LABELS bench PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 600
    ENVIRONMENT "PYTHONPATH=${PROJECT_SOURCE_DIR}/tests/system;NK_BUILD_DIR=${PROJECT_BINARY_DIR}")
endif()
add_subdirectory(engine)
add_subdirectory(large)
