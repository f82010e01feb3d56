add_test(NAME runner.summary COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/summary_test.py)
set_tests_properties(runner.summary PROPERTIES LABELS runner TIMEOUT 300 ENVIRONMENT
  "NK_BUILD_DIR=${PROJECT_BINARY_DIR};PYTHONPATH=${PROJECT_SOURCE_DIR}/tests/system")

if(NK_SANITIZE)
  return()
endif()

# Each entry of long_tests.txt becomes the test long.NAME, which CTest runs only with `-C long`.
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS long_tests.txt)
file(STRINGS long_tests.txt entries REGEX "^[a-z]")
foreach(entry ${entries})
  separate_arguments(arguments UNIX_COMMAND "${entry}")
  list(POP_FRONT arguments name preset program)
  string(REGEX REPLACE "^[a-z]+\\." "" subject ${program})
  set(script ${PROJECT_SOURCE_DIR}/tests/system/${subject}_test.py)
  if(program MATCHES "^unit\\." AND TARGET unit_${subject})
    set(command unit_${subject} -j1)
  elseif(program MATCHES "^system\\." AND EXISTS ${script})
    set(command ${NK_PYTHON} -B ${script})
  else()
    message(FATAL_ERROR "long_tests.txt: unknown test program ${program}")
  endif()
  add_test(NAME long.${name} CONFIGURATIONS long COMMAND ${command} ${arguments})
  # Criterion and unittest both exit with status 0 if a filter matches no test case.
  set_tests_properties(long.${name} PROPERTIES LABELS long TIMEOUT 21600 SKIP_RETURN_CODE 77
    FAIL_REGULAR_EXPRESSION "Tested: 0 ;Ran 0 tests" ENVIRONMENT
    "NK_LONG=1;NK_SOURCE_DIR=${PROJECT_SOURCE_DIR};NK_BUILD_DIR=${PROJECT_BINARY_DIR}")
endforeach()
