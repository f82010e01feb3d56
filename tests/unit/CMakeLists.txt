# Defines the Criterion program unit_NAME and registers it as the test unit.NAME. EXHAUSTIVE lists
# patterns for cases that take many seconds, typically because they inject a fault at every possible
# position. These cases form the test unit.NAME.exhaustive, which is not in the quick tier.
# Under the sanitizers, that tier also omits the programs that are marked HEAVY, which take minutes.
#
#   nk_unit_test(lsm SOURCES block_test.c DEPS nk_lsm sim_fs EXHAUSTIVE lsm_faults/*)
function(nk_unit_test name)
  cmake_parse_arguments(T "HEAVY" "" "SOURCES;DEPS;SYSTEM;EXHAUSTIVE" ${ARGN})
  nk_program(unit_${name} SOURCES ${T_SOURCES} DEPS ${T_DEPS} SYSTEM ${T_SYSTEM} criterion)
  target_link_libraries(unit_${name} PRIVATE enable_bug)
  # Criterion's assertions expand to so much code that optimizing the test cases doubles their
  # compile time. The code under test and the models that it is compared with remain optimized.
  list(FILTER T_SOURCES INCLUDE REGEX "_test\\.c$")
  set_source_files_properties(${T_SOURCES} PROPERTIES
    COMPILE_OPTIONS "$<$<CONFIG:Debug>:-O0;-U_FORTIFY_SOURCE>")
  set(tests unit.${name})
  if(T_EXHAUSTIVE)
    list(JOIN T_EXHAUSTIVE "|" patterns)
    add_test(NAME unit.${name} COMMAND unit_${name} -j1 --filter "!(${patterns})")
    add_test(NAME unit.${name}.exhaustive COMMAND unit_${name} -j1 --filter "@(${patterns})")
    list(APPEND tests unit.${name}.exhaustive)
  else()
    add_test(NAME unit.${name} COMMAND unit_${name} -j1)
  endif()
  # The output is checked as well, because Criterion exits with status 0 after a leak and when a
  # filter matches no test.
  set_tests_properties(${tests} PROPERTIES LABELS unit TIMEOUT 300
    PROCESSORS ${NK_SLOTS_PER_CORE} FAIL_REGULAR_EXPRESSION
    "LeakSanitizer: detected memory leaks;AddressSanitizer:;runtime error:;Tested: 0 ")
  if(T_HEAVY AND NK_SANITIZE)
    set_tests_properties(${tests} PROPERTIES TIMEOUT 900)
  else()
    nk_quick_tests(unit unit.${name})
  endif()
endfunction()

add_subdirectory(fake_env)
add_subdirectory(base)
add_subdirectory(proto)
add_subdirectory(sim/env)
add_subdirectory(shardhost)
add_subdirectory(config)
add_subdirectory(env_posix)
add_subdirectory(env_zmq)
add_subdirectory(meta_lmdb)
add_subdirectory(observe)
add_subdirectory(placement)
add_subdirectory(secret)
add_subdirectory(tls)
add_subdirectory(http)
add_subdirectory(service)
add_subdirectory(accounts)
add_subdirectory(registry)
add_subdirectory(bus)
add_subdirectory(view)
add_subdirectory(rpc)
add_subdirectory(data_json)
add_subdirectory(etcd_file)
add_subdirectory(gateway)
add_subdirectory(gossip)
add_subdirectory(server)
add_subdirectory(admin)
add_subdirectory(ctl)
add_subdirectory(program)
add_subdirectory(sim/check)
