# These checks require a completed build, because they read archives and object files.
foreach(check layers external_apis purity cycles simulator hardening settings tree links format)
  add_test(NAME tidy.${check} COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/tidy.py
    ${check} ${PROJECT_SOURCE_DIR} ${PROJECT_BINARY_DIR})
  set_tests_properties(tidy.${check} PROPERTIES LABELS tidy TIMEOUT 60)
endforeach()
add_test(NAME tidy.selftest COMMAND ${NK_PYTHON} -B -m unittest selftest
  WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR})
set_tests_properties(tidy.selftest PROPERTIES LABELS tidy TIMEOUT 120)
get_directory_property(tests TESTS)
nk_quick_tests(tidy ${tests})

foreach(check clang_tidy shellcheck flake8)
  add_test(NAME analysis.${check} COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/tidy.py
    ${check} ${PROJECT_SOURCE_DIR} ${PROJECT_BINARY_DIR})
  add_test(NAME analysis.${check}.selftest
    COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/analyzers_selftest.py -k ${check})
  set_tests_properties(analysis.${check} analysis.${check}.selftest PROPERTIES
    LABELS analysis TIMEOUT 300 FAIL_REGULAR_EXPRESSION "Ran 0 tests")
endforeach()
set_tests_properties(analysis.clang_tidy PROPERTIES RUN_SERIAL TRUE TIMEOUT 3600)

foreach(check clang_tidy eslint tsc mypy)
  add_test(NAME lint.${check} COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/tidy.py
    new_${check} ${PROJECT_SOURCE_DIR} ${PROJECT_BINARY_DIR})
  add_test(NAME lint.${check}.selftest
    COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/new_files_selftest.py -k test_${check})
  set_tests_properties(lint.${check} lint.${check}.selftest PROPERTIES
    LABELS lint TIMEOUT 900 FAIL_REGULAR_EXPRESSION "Ran 0 tests")
endforeach()
