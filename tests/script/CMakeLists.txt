# Script tests. `run_script --rewrite LANGUAGE FILE...` regenerates the expected output.
nk_program(run_script
  SOURCES run_script.c liveness.c lsm.c placement.c raft.c swim.c
    ${PROJECT_SOURCE_DIR}/tests/unit/shardhost/engine/liveness/mesh.c
    ${PROJECT_SOURCE_DIR}/tests/unit/gossip/swim/lan.c
    ${PROJECT_SOURCE_DIR}/tests/unit/placement/cluster_model.c
  DEPS lsm placement sim_consensus swim)
target_link_libraries(run_script PRIVATE enable_bug)
foreach(language liveness lsm placement raft swim)
  file(GLOB scripts CONFIGURE_DEPENDS ${language}/*.txt)
  add_test(NAME script.${language} COMMAND run_script ${language} ${scripts})
  set_tests_properties(script.${language} PROPERTIES LABELS script TIMEOUT 60)
endforeach()
# These tests verify that the runner detects invalid scripts and wrong output.
foreach(wrong nothing_compared unknown_command wrong_trace)
  add_test(NAME script.fails.${wrong}
    COMMAND run_script raft ${CMAKE_CURRENT_SOURCE_DIR}/selftest/${wrong}.txt)
  set_tests_properties(script.fails.${wrong} PROPERTIES LABELS script TIMEOUT 60 WILL_FAIL TRUE)
endforeach()
get_directory_property(tests TESTS)
nk_quick_tests(script ${tests})
