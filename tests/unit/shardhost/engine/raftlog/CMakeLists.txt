nk_unit_test(raftlog
  SOURCES checkpoint_test.c crash_test.c golden_test.c inspect_test.c format_test.c segment_index_test.c model.c raftlog_test.c retained_test.c
  DEPS raftlog sim_fs
  EXHAUSTIVE raftlog_crash/*)
target_compile_definitions(unit_raftlog PRIVATE
  GOLDEN_DIRECTORY="${PROJECT_SOURCE_DIR}/tests/golden/raftlog")
# The crash tests run thousands of recoveries, which takes minutes under the sanitizers.
set_tests_properties(unit.raftlog.exhaustive PROPERTIES TIMEOUT 900)
