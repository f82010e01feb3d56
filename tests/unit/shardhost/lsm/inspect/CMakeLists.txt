nk_unit_test(lsm_inspect SOURCES inspect_test.c ../manifest_file.c DEPS lsm_inspect lsm sim_fs)
target_compile_definitions(unit_lsm_inspect PRIVATE
  GOLDEN_DIRECTORY="${PROJECT_SOURCE_DIR}/tests/golden/lsm")
