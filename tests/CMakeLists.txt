if(NK_FUZZ)
  add_subdirectory(sim)
  add_subdirectory(fuzz)
  add_subdirectory(runner)
  return()
endif()
# Use Debian's Python regardless of PATH, because it has the packages that the tests import.
find_program(NK_PYTHON python3 PATHS /usr/bin NO_DEFAULT_PATH)
if(NOT NK_PYTHON)
  message(STATUS "Tests are disabled because python3 was not found. Run: deploy/install-deps test")
  return()
endif()
# tests/run divides each core into slots, and a test occupies as many slots as its PROCESSORS
# property specifies. A CPU-bound test occupies a whole core. A system test often waits, so it
# occupies half a core, or a third if it is almost idle. The simulator tests get additional slots
# (see nk_sim_test). CTest offers those slots to any test while no simulation is running. They never
# admit another system test, because there are only two and the other sizes are multiples of three.
set(NK_SLOTS_PER_CORE 18)
set(NK_SYSTEM_TEST_SLOTS 9)
set(NK_IDLE_TEST_SLOTS 6)
set(NK_SIM_SLOTS 2)
set(extra_slots ${NK_SIM_SLOTS})
if(NK_SANITIZE)
  set(NK_IDLE_TEST_SLOTS ${NK_SYSTEM_TEST_SLOTS})
endif()
# Under ThreadSanitizer, every system test is CPU-bound, and the simulator tests do not run.
if(NK_SANITIZE MATCHES "thread")
  set(NK_SYSTEM_TEST_SLOTS ${NK_SLOTS_PER_CORE})
  set(NK_IDLE_TEST_SLOTS ${NK_SLOTS_PER_CORE})
  set(extra_slots 0)
endif()
file(GENERATE OUTPUT ${PROJECT_BINARY_DIR}/slots.txt CONTENT "${NK_SLOTS_PER_CORE} ${extra_slots}\n")

# Adds tests of one kind to the quick tier, which starts with the cheapest kind. CTest starts tests in
# descending order of their COST, provided that they all occupy the same number of slots.
function(nk_quick_tests kind)
  set(kinds script tidy unit sim system)
  list(FIND kinds ${kind} position)
  math(EXPR cost "10000 - ${position}")
  set_property(TEST ${ARGN} APPEND PROPERTY LABELS quick)
  set_tests_properties(${ARGN} PROPERTIES COST ${cost} PROCESSORS ${NK_SLOTS_PER_CORE})
endfunction()

# Test programs that include these objects can run with an injected bug.
add_library(enable_bug OBJECT runner/enable_bug.c)

add_subdirectory(script)
add_subdirectory(sim)
add_subdirectory(stress)
add_subdirectory(system)
# Criterion does not work under ThreadSanitizer.
if(NOT NK_SANITIZE MATCHES "thread")
  add_subdirectory(unit)
endif()
add_subdirectory(fuzz)
add_subdirectory(bench)
add_subdirectory(hostile)
add_subdirectory(tidy)
add_subdirectory(runner)
