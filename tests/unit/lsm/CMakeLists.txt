nk_unit_test(lsm
  SOURCES block_test.c cache_test.c checkpoint_test.c chunk_test.c compact_test.c compress_test.c copy_test.c engine_test.c
    faults_test.c files_test.c filter_test.c flip_test.c golden_test.c history.c hostile_test.c job_test.c key_test.c
    manifest_file.c memtable_test.c merge_test.c model.c model_test.c names_test.c reads_test.c reclaim_test.c rig.c table_builder_test.c
    table_rig.c throttle_test.c write_test.c
  DEPS lsm sim_fs)
target_compile_definitions(unit_lsm PRIVATE
  GOLDEN_DIRECTORY="${PROJECT_SOURCE_DIR}/tests/golden/lsm")
# These tests take minutes in a sanitizer build on a busy machine.
set_tests_properties(unit.lsm PROPERTIES TIMEOUT 900)

# The long variants corrupt 100,000 bytes of large files and run 10,000,000 model operations. Run
# them with `ctest --preset release -C long -L long`.
add_test(NAME unit.lsm.flips CONFIGURATIONS long
  COMMAND unit_lsm -j1 --filter lsm_flip/some_bytes_of_large_files)
add_test(NAME unit.lsm.model CONFIGURATIONS long
  COMMAND unit_lsm -j1 --filter lsm_model/many*)
set_tests_properties(unit.lsm.flips unit.lsm.model PROPERTIES LABELS long TIMEOUT 21600
  ENVIRONMENT "NK_FLIPS=100000;NK_MODEL_SEEDS=12500" FAIL_REGULAR_EXPRESSION "Tested: 0 ")
