if(NOT NK_FUZZ)
  add_test(NAME runner.summary COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/summary_test.py)
  set_tests_properties(runner.summary PROPERTIES LABELS runner TIMEOUT 300 ENVIRONMENT
    "NK_BUILD_DIR=${PROJECT_BINARY_DIR};PYTHONPATH=${PROJECT_SOURCE_DIR}/tests/system")
  add_test(NAME runner.run COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/run_test.py)
  add_test(NAME runner.install_deps
    COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/install_deps_test.py)
  add_test(NAME runner.toolchain COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/toolchain_test.py)
  set_tests_properties(runner.run runner.install_deps runner.toolchain PROPERTIES LABELS runner TIMEOUT 300)
endif()

if(NK_SANITIZE AND NOT NK_FUZZ)
  return()
endif()

# Each entry of long_tests.txt becomes the test long.NAME, which CTest runs only with `-C long`.
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS long_tests.txt)
file(STRINGS long_tests.txt entries REGEX "^[a-z]")
foreach(entry ${entries})
  separate_arguments(arguments UNIX_COMMAND "${entry}")
  list(POP_FRONT arguments name preset program)
  string(REGEX REPLACE "^[a-z]+\\." "" subject ${program})
  file(GLOB script ${PROJECT_SOURCE_DIR}/tests/system/*/${subject}_test.py)
  set(labels long)
  if(program STREQUAL "fuzz")
    if(NOT NK_FUZZ)
      continue()
    endif()
    set(command ${PROJECT_SOURCE_DIR}/tests/fuzz/run_all ${PROJECT_BINARY_DIR})
    # The fuzz preset runs only tests with this label.
    list(APPEND labels fuzz)
  elseif(NK_FUZZ)
    continue()
  elseif(program STREQUAL "sim")
    # The shell reads NK_FIRST_SEED when the test runs, rather than when CMake runs.
    set(command sh -c [[exec "$0" --first "${NK_FIRST_SEED:-100001}" "$@"]]
      $<TARGET_FILE:norikv-sim> --jobs 2 --keep-going)
  elseif(program STREQUAL "bug")
    set(command ${NK_PYTHON} -B ${PROJECT_SOURCE_DIR}/tests/sim/check_bugs.py ${PROJECT_BINARY_DIR})
  elseif(program STREQUAL "bench.simulated_scale")
    set(command $<TARGET_FILE:bench_simulated_scale>)
  elseif(program MATCHES "^unit\\." AND TARGET unit_${subject})
    set(command unit_${subject} -j1)
  elseif(program MATCHES "^system\\." AND script)
    set(command ${NK_PYTHON} -B ${script})
  else()
    message(FATAL_ERROR "long_tests.txt: unknown test program ${program}")
  endif()
  add_test(NAME long.${name} CONFIGURATIONS long COMMAND ${command} ${arguments})
  # Criterion and unittest both exit with status 0 if a filter matches no test case.
  set_tests_properties(long.${name} PROPERTIES LABELS "${labels}" TIMEOUT 21600
    SKIP_RETURN_CODE 77 FAIL_REGULAR_EXPRESSION "Tested: 0 ;Ran 0 tests" ENVIRONMENT
    "NK_LONG=1;PYTHONPATH=${PROJECT_SOURCE_DIR}/tests/system;NK_BUILD_DIR=${PROJECT_BINARY_DIR}")
endforeach()
