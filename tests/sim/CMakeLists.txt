add_subdirectory(consensus)
# Libraries for unit tests and fuzz targets as well: files in memory with faults and crashes, the rest
# of a simulated environment, and real roles with it on one thread.
add_library(sim_fs STATIC fs.c fs_data.c fs_names.c)
target_link_libraries(sim_fs PUBLIC nk_base nk_env)
add_library(sim_env STATIC env.c cluster.c)
target_link_libraries(sim_env PUBLIC nk_base nk_env nk_service nk_observe nk_config sim_fs)
if(NK_FUZZ OR NOT TARGET shardhost OR NOT TARGET gateway OR NOT TARGET gossip OR NOT TARGET admin)
  return()
endif()

set(sim_sources main.c run.c consensus/seed.c consensus/single_fault.c consensus/rivals.c
  shardhosts/hosts.c shardhosts/net.c shardhosts/worker.c shardhosts/state.c shardhosts/clients.c shardhosts/illness.c shardhosts/moves.c
  shardhosts/run.c
  world.c clock.c profile.c node.c process.c net.c udp.c worker.c meta.c nemesis.c damage.c moves.c
  workload.c choice.c client.c filler.c request.c session.c watcher.c
  check/linearizable.c check/register.c check/visits.c check/wire.c check/quiet.c check/groups.c)
set(sim_deps gateway shardhost gossip admin nk_service nk_proto nk_config nk_observe sim_env sim_consensus)

nk_program(norikv-sim OWN_ASSERT SOURCES ${sim_sources} DEPS ${sim_deps})

# A fixed number of seeds, one process each: ctest runs tests side by side.
set(sim_seeds_1 4000)
set(sim_seeds_2 300)
set(sim_seeds_3 250)
if(NK_SANITIZE)
  set(sim_seeds_1 400)
  set(sim_seeds_2 60)
  set(sim_seeds_3 150)
endif()
set(sim_files_1 consensus/seeds.txt)
set(sim_files_2 shardhosts/seeds.txt)
set(sim_files_3 seeds.txt)
foreach(tier 1 2 3)
  add_test(NAME sim.seeds.tier_${tier}
    COMMAND norikv-sim --tier ${tier} --seeds ${sim_seeds_${tier}} --keep-going)
  add_test(NAME sim.seeds_that_found_a_bug.tier_${tier}
    COMMAND norikv-sim --tier ${tier} --seeds-file ${CMAKE_CURRENT_SOURCE_DIR}/${sim_files_${tier}})
  add_test(NAME sim.same_seed_same_trace.tier_${tier}
    COMMAND norikv-sim --tier ${tier} --first 50001 --seeds 30 --twice)
  set_tests_properties(sim.seeds.tier_${tier} sim.seeds_that_found_a_bug.tier_${tier}
    sim.same_seed_same_trace.tier_${tier} PROPERTIES
    LABELS sim PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 1200)
endforeach()

# With a bug of bugs.txt switched on, one of the checks that it names must fail.
file(STRINGS bugs.txt sim_bugs REGEX "^[a-z]")
foreach(line ${sim_bugs})
  string(REPLACE " " ";" line "${line}")
  list(GET line 0 bug)
  list(GET line 1 tier)
  list(GET line 2 checks)
  list(LENGTH line fields)
  if(NK_INJECT_BUGS AND fields EQUAL 3)
    add_test(NAME sim.finds.${bug}
      COMMAND norikv-sim --tier ${tier} --bug ${bug} --seeds 5000 --expect-failure ${checks})
    set_tests_properties(sim.finds.${bug} PROPERTIES
      LABELS sim PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 600)
  endif()
endforeach()
if(NK_INJECT_BUGS)
  # Also by a failover, not only by a restart.
  add_test(NAME sim.finds.retry_not_idempotent.three_nodes
    COMMAND norikv-sim --nodes 3 --bug retry_not_idempotent --seeds 1000 --expect-failure history)
  set_tests_properties(sim.finds.retry_not_idempotent.three_nodes PROPERTIES
    LABELS sim PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 600)
endif()
