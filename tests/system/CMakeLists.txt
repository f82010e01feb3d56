# Real processes and real clients: system.<subject> runs <subject>_test.py.  They need the node's
# programs; until those are built there is nothing to run.
if(NOT TARGET norikv-server)
  return()
endif()
# Shifts the wall clock of a shardhost, so that recorded data does not age with the calendar.
add_library(shifted_clock MODULE shifted_clock.c)
target_link_libraries(shifted_clock PRIVATE dl)
target_compile_options(shifted_clock PRIVATE -fno-sanitize=all)
# Delays the calls of a process for its disk; only a test loads it.
add_library(slow_disk MODULE slow_disk.c)
target_link_libraries(slow_disk PRIVATE dl)
target_compile_options(slow_disk PRIVATE -fno-sanitize=thread) # programs without it load it, too
foreach(subject address_reuse addresses away backup backup_clone backup_faults backup_speed backup_target bandwidth catching_up clocks clone cluster cluster_upgrade containers contract crash ctl damage deploy descriptors documents failover faults first_use format full_disk guide hostile http illness inspect install intruder kubernetes latency lazy_storage leader_aware leaving membership memory metadata monitoring move network node_id ok_to_stop ops page partition random_operations replication replication_health routing start tls upgrade users watch wrong_use)
  add_test(NAME system.${subject}
    COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/${subject}_test.py)
  set(labels system)
  # Not load, which is too slow, sizes, which are not ours, files and installation, which no thread
  # is about.
  if(NOT subject MATCHES "address_reuse|addresses|away|backup_clone|backup_faults|backup_speed|backup_target|bandwidth|catching_up|clocks|clone|containers|crash|damage|deploy|failover|faults|kubernetes|latency|lazy_storage|leader_aware|leaving|membership|move|network|partition|random_operations|replication_health|routing|descriptors|documents|memory|metadata|node_id|ok_to_stop|page|monitoring|format|guide|inspect|install|first_use|full_disk|illness|intruder|upgrade")
    list(APPEND labels threads) # also runs under ThreadSanitizer
  endif()
  set_tests_properties(system.${subject} PROPERTIES LABELS "${labels}" TIMEOUT 900 COST 100
    ENVIRONMENT "NK_SOURCE_DIR=${PROJECT_SOURCE_DIR};NK_BUILD_DIR=${PROJECT_BINARY_DIR}")
endforeach()
# The longest begin first, and all before the tests that compute: those use all cores to the end.
set_tests_properties(system.backup system.backup_target system.damage system.illness system.containers system.memory system.full_disk
  system.kubernetes system.replication system.ops system.start system.intruder system.membership
  system.cluster_upgrade PROPERTIES COST 1000)
# Its requests have three seconds, and a change of leader must fit into them.
set_tests_properties(system.partition PROPERTIES PROCESSORS ${NK_SLOTS_PER_CORE})
# Where there is no podman, and in builds with sanitizers.
set_tests_properties(system.containers system.kubernetes
  PROPERTIES SKIP_REGULAR_EXPRESSION "no containers here: ")
set_tests_properties(system.page PROPERTIES SKIP_REGULAR_EXPRESSION "no browser here: ")
# The clone has no history from which to build the previous release.
set_tests_properties(system.cluster_upgrade
  PROPERTIES SKIP_REGULAR_EXPRESSION "OK \\(skipped=")
