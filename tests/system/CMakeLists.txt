# Each file AREA/SUBJECT_test.py is registered as the test system.SUBJECT, with the label AREA. The
# tests require the server programs.
if(NOT TARGET norikv-server)
  return()
endif()

# Tests preload this library to shift the wall clock of a process.
add_library(shifted_clock MODULE support/shifted_clock.c)
target_link_libraries(shifted_clock PRIVATE dl)
target_compile_options(shifted_clock PRIVATE -fno-sanitize=all)

# Tests preload this library to delay or fail disk I/O. It is built without ThreadSanitizer, because
# uninstrumented programs also load it.
add_library(slow_disk MODULE support/slow_disk.c)
target_link_libraries(slow_disk PRIVATE dl)
# The fortified headers have inline definitions of functions that this library defines.
target_compile_options(slow_disk PRIVATE -fno-sanitize=thread -U_FORTIFY_SOURCE)

# The rolling upgrade test uses a second set of programs with a higher version. Their object file
# takes precedence over the version in the nk_service library.
add_library(next_version OBJECT ${PROJECT_SOURCE_DIR}/common/service/version_text.c)
target_compile_definitions(next_version PRIVATE NK_BUILD_VERSION="255.0.0"
  NK_OLDEST_VERSION="${PROJECT_VERSION}")
foreach(name server gateway shardhost gossip admin)
  add_executable(next-${name} $<TARGET_OBJECTS:norikv-${name}> $<TARGET_OBJECTS:next_version>)
  get_target_property(libraries norikv-${name} LINK_LIBRARIES)
  target_link_libraries(next-${name} PRIVATE ${libraries})
  set_target_properties(next-${name} PROPERTIES OUTPUT_NAME norikv-${name} LINKER_LANGUAGE C
    RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}/next)
endforeach()

# These tests also run under ThreadSanitizer. The others generate too much load for it, measure
# memory usage, or do not exercise threads.
set(threaded_subjects backup gossip contract key_commands data_http http malformed_http2
  misconfiguration ops overload replication startup tls users cluster_view key_watch connections
  lock_queue budget pipeline etcd etcd_json etcd_ports etcd_range_stream access_matrix)

# These tests stress the gRPC, HTTP, TLS and ZeroMQ frontends, which the simulator replaces. .ci/run
# therefore runs them under the sanitizers too.
set(frontend_subjects access_matrix budget cluster_view connections contract data_http etcd
  etcd_json etcd_ports etcd_range_stream hostile_traffic key_watch lock_queue malformed_http2
  overload pipeline security tls)

# These tests form the slow tier, which .ci/run omits in the debug build. Most of them wait for
# faults and recoveries.
set(slow_subjects backup_clone backup_encryption backup_faults backup_target bandwidth client_api
  client_faults client_locks client_scale clone console_keyspaces containers corruption decommission
  degraded_node disaster_recovery disk_space failed_logins false_divergence key_watch_faults
  large_shard latency lazy_storage manual memory memory_limit misconfiguration monitoring overwrites
  placement random_operations restore_shards salvage tenant_ownership tenant_space usage_cluster)

# .ci/run runs these frontend tests only under the sanitizers. Apart from the memory limits in
# `budget`, they make the same checks in every build.
list(APPEND slow_subjects access_matrix budget cluster_view connections etcd etcd_json etcd_ports
  etcd_range_stream key_watch lock_queue malformed_http2 overload pipeline tls)

file(GLOB test_files RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} CONFIGURE_DEPENDS */*_test.py)
foreach(test_file ${test_files})
  cmake_path(GET test_file PARENT_PATH area)
  string(REGEX REPLACE ".*/(.*)_test.py" "\\1" subject ${test_file})
  add_test(NAME system.${subject} COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/${test_file})
  set(labels system ${area})
  set(environment PYTHONPATH=${CMAKE_CURRENT_SOURCE_DIR} NK_BUILD_DIR=${PROJECT_BINARY_DIR})
  if(subject IN_LIST frontend_subjects)
    list(APPEND labels frontend)
  endif()
  if(subject IN_LIST slow_subjects)
    list(APPEND labels slow)
  endif()
  if(subject IN_LIST threaded_subjects)
    list(APPEND labels threads)
    # A small machine would otherwise never run the gateway's workers on their own threads.
    if(NK_SANITIZE)
      list(APPEND environment NORIKV_SERVER_GATEWAY_WORKERS=4)
    endif()
  endif()
  # harness.py exits with status 77 if it skipped every test case.
  set_tests_properties(system.${subject} PROPERTIES LABELS "${labels}" TIMEOUT 900 COST 100
    PROCESSORS ${NK_SYSTEM_TEST_SLOTS} SKIP_RETURN_CODE 77 ENVIRONMENT "${environment}")
endforeach()

nk_quick_tests(system system.smoke_data system.smoke_operations system.contract system.http)

# The longest tests start first, so that they do not run alone at the end.
set_tests_properties(system.backup system.backup_target system.cluster_upgrade system.containers
  system.corruption system.degraded_node system.disaster_recovery system.manual system.membership
  system.security
  PROPERTIES COST 1000)
set_tests_properties(system.backup_clone system.backup_faults system.bandwidth system.clone
  system.gossip system.decommission system.full_disk system.latency system.memory
  system.monitoring system.ok_to_stop system.ops system.random_operations system.replication
  system.placement system.routing system.startup system.troubleshooting system.users
  PROPERTIES COST 500)

# These tests spend most of their time waiting for elections and failure detectors.
set_tests_properties(system.address_reuse system.addresses system.backup system.backup_clone
  system.backup_encryption system.backup_target system.clone system.cluster_upgrade
  system.decommission system.disaster_recovery system.manual system.membership system.node_id
  system.ok_to_stop system.placement system.replication_health system.restore_access
  system.restore_shards system.startup system.troubleshooting
  PROPERTIES PROCESSORS ${NK_IDLE_TEST_SLOTS})

# This test gets a whole core, because a failover must finish within its 3-second request timeout.
set_tests_properties(system.partition PROPERTIES PROCESSORS ${NK_SLOTS_PER_CORE})

# This test gets a whole core, because its attacker uses all the CPU time that it can get.
set_tests_properties(system.hostile_traffic PROPERTIES PROCESSORS ${NK_SLOTS_PER_CORE})

# This test runs alone, because it saturates three nodes, and its victims have two-second deadlines.
set_tests_properties(system.hostile_tenant PROPERTIES RUN_SERIAL TRUE)

# These tests also get a whole core, because the clients treat a two-second stall as a failure.
set_tests_properties(system.client_api system.client_faults system.client_locks
  system.client_scale system.client_upgrade PROPERTIES PROCESSORS ${NK_SLOTS_PER_CORE} COST 1000)

# Checks that the reference pages, man pages and shell completions match the programs.
add_test(NAME docs.generated COMMAND ${NK_PYTHON} -B ${PROJECT_SOURCE_DIR}/deploy/docs/generate
  --check --build ${PROJECT_BINARY_DIR})
set_tests_properties(docs.generated PROPERTIES LABELS docs TIMEOUT 900)
