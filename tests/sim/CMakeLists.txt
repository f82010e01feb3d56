add_subdirectory(raft)
# Unit tests and fuzz targets also use the in-memory file system and the in-process cluster.
add_library(sim_fs STATIC env/fs.c env/fs_data.c env/fs_tree.c)
target_link_libraries(sim_fs PUBLIC nk_base nk_env)
add_library(sim_env STATIC env/env.c env/in_process_cluster.c)
target_link_libraries(sim_env PUBLIC nk_accounts nk_base nk_env nk_rpc nk_service nk_observe nk_config sim_fs)
if(NK_FUZZ OR NOT TARGET shardhost OR NOT TARGET gateway OR NOT TARGET gossip OR NOT TARGET admin)
  return()
endif()

set(sim_sources
  main.c runner.c check/linearizable.c check/quiescence.c check/register.c check/replication.c
  check/status.c check/visited_set.c check/wire.c cluster/backups.c cluster/hooks.c cluster/nemesis.c
  cluster/operator/calls.c cluster/operator/faults.c cluster/operator/incidents.c
  cluster/operator/machines.c cluster/operator/operator.c cluster/operator/oracle.c
  cluster/operator/placement.c cluster/swarm/actions.c cluster/swarm/advice.c
  cluster/swarm/catalog.c cluster/swarm/disaster.c cluster/swarm/divergence.c
  cluster/swarm/interruptions.c cluster/swarm/jobs.c cluster/swarm/replicas.c cluster/swarm/run.c
  cluster/swarm/writers.c cluster/swarm/model.c cluster/swarm/mutators.c cluster/swarm/upgrade.c
  cluster/swarm/watchers.c cluster/swarm/keyspace_clients.c cluster/swarm/keyspace_history.c
  cluster/swarm/keyspace_watchers.c cluster/swarm/applied.c cluster/swarm/lister.c
  cluster/swarm/resets.c cluster/swarm/leases.c cluster/swarm/lockers.c cluster/swarm/stranding.c
  cluster/operator/run.c cluster/partial_partition.c cluster/profile.c cluster/leader_transfers.c
  cluster/run.c cluster/slow_network.c cluster/wall_clock.c cluster/workload/bulk_keys.c
  cluster/workload/client.c cluster/workload/generator.c cluster/workload/idempotency.c
  cluster/workload/request.c cluster/workload/watcher.c cluster/workload/workload.c env/corruption.c
  env/links.c env/meta.c env/net.c env/node.c env/process.c env/udp.c env/worker.c env/world.c
  raft/directed.c raft/leader_races.c raft/run.c raft/single_fault.c shardhost/clients.c
  shardhost/disk_faults.c shardhost/faults.c shardhost/invariants.c shardhost/run.c
  shardhost/setup.c cluster/workload/record.c cluster/data_api/actor.c cluster/data_api/bank.c
  cluster/data_api/batcher.c cluster/data_api/counters.c cluster/data_api/items.c
  cluster/data_api/locks.c cluster/data_api/messages.c cluster/data_api/replicas.c
  cluster/data_api/run.c cluster/data_api/scanner.c cluster/stream.c
  cluster/data_api/subscriber.c cluster/data_api/unwatched.c cluster/data_api/writer.c
  cluster/data_api/late_attempts.c cluster/frontend.c)
set(sim_deps gateway shardhost gossip admin archive ctl_json nk_rpc nk_service nk_proto nk_config nk_observe sim_env sim_consensus)

nk_program(norikv-sim OWN_HOOKS SOURCES ${sim_sources} DEPS ${sim_deps})
set_source_files_properties(cluster/swarm/upgrade.c PROPERTIES
  COMPILE_DEFINITIONS "${NK_VERSION_DEFINITIONS}")

# The quick tier runs a few seeds of each tier and scenario.
function(nk_quick_sim_test name)
  add_test(NAME sim.quick.${name} COMMAND norikv-sim --first 60001 ${ARGN})
  set_tests_properties(sim.quick.${name} PROPERTIES LABELS sim TIMEOUT 300)
  nk_quick_tests(sim sim.quick.${name})
endfunction()
nk_quick_sim_test(tier_1 --tier 1 --seeds 100)
nk_quick_sim_test(tier_2 --tier 2 --seeds 10)
nk_quick_sim_test(tier_3 --tier 3 --seeds 5)
nk_quick_sim_test(backups --backups --seeds 2)
nk_quick_sim_test(data_api --data-api --seeds 2)
nk_quick_sim_test(swarm --swarm --seeds 1)
nk_quick_sim_test(operator --operator --seeds 2)

# Simulations do not depend on real time, so the remaining ones run at the lowest priority while
# the system tests are waiting. They are assigned to NK_SIM_SLOTS locks in turn, which prevents them
# from taking the slots of other tests. The timeout exceeds the duration of a whole run, because a
# busy machine may give these tests almost no CPU time until the other tests have finished.
function(nk_sim_test name)
  get_directory_property(tests TESTS)
  list(LENGTH tests count)
  math(EXPR slot "${count} % ${NK_SIM_SLOTS}")
  add_test(NAME sim.${name} COMMAND nice -n 19 $<TARGET_FILE:norikv-sim> ${ARGN})
  set_tests_properties(sim.${name} PROPERTIES
    LABELS sim RESOURCE_LOCK simulator_${slot} COST 2000 TIMEOUT 2400)
endfunction()

# The number of seeds and the regression seed file of each tier. The long tests run larger batches.
set(sim_seeds_1 1000)
set(sim_seeds_2 50)
set(sim_seeds_3 40)
if(NK_SANITIZE)
  set(sim_seeds_1 400)
endif()
set(sim_seed_file_1 raft/seeds.txt)
set(sim_seed_file_2 shardhost/seeds.txt)
set(sim_seed_file_3 cluster/seeds.txt)
foreach(tier 1 2 3)
  nk_sim_test(seeds.tier_${tier} --tier ${tier} --seeds ${sim_seeds_${tier}} --keep-going)
  nk_sim_test(regression_seeds.tier_${tier}
    --tier ${tier} --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/${sim_seed_file_${tier}})
  nk_sim_test(same_seed_same_trace.tier_${tier} --tier ${tier} --first 50001 --seeds 15 --twice)
endforeach()
# Every seed from 1,000,000,000 on has a slow network in addition to its other faults.
nk_sim_test(slow_links.tier_2 --tier 2 --first 1000000000 --seeds 20 --keep-going)
nk_sim_test(slow_links.tier_3 --nodes 3 --first 1000000000 --seeds 15 --keep-going)
foreach(tier 2 3)
  nk_sim_test(backups.tier_${tier} --tier ${tier} --backups --seeds 20 --keep-going)
  nk_sim_test(backups.same_trace.tier_${tier} --tier ${tier} --backups --first 50001 --seeds 3 --twice)
endforeach()
nk_sim_test(backups.regression_seeds
  --backups --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/cluster/backups_seeds.txt)
nk_sim_test(wrong_clock --wrong-clock --seeds 15 --keep-going)
nk_sim_test(slow_network --slow-network --seeds 6 --keep-going)
nk_sim_test(slow_network.regression_seeds
  --slow-network --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/cluster/slow_network_seeds.txt)
nk_sim_test(slow_network.same_trace --slow-network --first 50001 --seeds 2 --twice)
# The main batches of --operator and --data-api check their coverage only with 40 or more seeds.
nk_sim_test(operator --operator --seeds 50 --keep-going)
nk_sim_test(operator.regression_seeds
  --operator --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/cluster/operator/seeds.txt)
nk_sim_test(operator.same_trace --operator --first 50001 --seeds 3 --twice)
nk_sim_test(swarm --swarm --seeds 8 --keep-going)
nk_sim_test(swarm.regression_seeds
  --swarm --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/cluster/swarm/seeds.txt)
set_property(TEST sim.swarm.regression_seeds APPEND PROPERTY LABELS slow)
nk_sim_test(swarm.many_nodes --swarm --nodes 10 --seeds 2 --keep-going)
nk_sim_test(swarm.same_trace --swarm --first 50001 --seeds 2 --twice)
nk_sim_test(data_api --data-api --seeds 40 --keep-going)
nk_sim_test(data_api.regression_seeds
  --data-api --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/cluster/data_api/seeds.txt)
nk_sim_test(data_api.same_trace --data-api --first 50001 --seeds 3 --twice)

nk_sim_test(directed --tier 1 --directed --seeds 400 --keep-going)

# Every injected bug must be listed in bugs.txt. The test bug.NAME verifies that the tests in the
# bug's entry fail with it.
set(sim_bug_header ${PROJECT_SOURCE_DIR}/common/base/injected_bug.h)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS bugs.txt ${sim_bug_header})
file(READ ${sim_bug_header} sim_bug_declarations)
string(REGEX MATCHALL " X\\([a-z_]+\\)" sim_unlisted_bugs "${sim_bug_declarations}")
file(STRINGS bugs.txt sim_bugs REGEX "^[a-z]")
list(TRANSFORM sim_bugs REPLACE " .*" "")
foreach(bug ${sim_bugs})
  list(REMOVE_ITEM sim_unlisted_bugs " X(${bug})")
  if(NK_INJECT_BUGS)
    add_test(NAME bug.${bug} COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/check_bugs.py
      ${PROJECT_BINARY_DIR} ${bug})
    set_tests_properties(bug.${bug} PROPERTIES LABELS sim TIMEOUT 300
      PROCESSORS ${NK_SLOTS_PER_CORE})
  endif()
endforeach()
if(sim_unlisted_bugs)
  message(FATAL_ERROR "injected bugs missing from tests/sim/bugs.txt:${sim_unlisted_bugs}")
endif()
