add_subdirectory(inspect)

nk_unit_test(lsm HEAVY
  SOURCES block_test.c cache_test.c checkpoint_test.c chunk_test.c compact_test.c compress_test.c copy_test.c
    empty_ranges_test.c engine_test.c faults_test.c files_test.c filter_test.c flip_test.c golden_test.c history.c
    hostile_test.c job_test.c key_test.c manifest_file.c memtable_test.c merge_test.c model.c model_test.c names_test.c
    reads_test.c reclaim_test.c rig.c scan_cost_test.c table_builder_test.c table_rig.c throttle_test.c write_test.c
    retention_test.c table_check_test.c table_filter_test.c
  DEPS lsm sim_fs
  EXHAUSTIVE lsm_faults/* lsm_flip/*)
target_compile_definitions(unit_lsm PRIVATE
  GOLDEN_DIRECTORY="${PROJECT_SOURCE_DIR}/tests/golden/lsm")
# These tests take minutes in a sanitizer build on a busy machine.
set_tests_properties(unit.lsm unit.lsm.exhaustive PROPERTIES TIMEOUT 900)
