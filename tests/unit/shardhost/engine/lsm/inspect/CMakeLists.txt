nk_unit_test(lsm_inspect SOURCES inspect_test.c ../manifest_file.c DEPS lsm_inspect lsm sim_fs
  EXHAUSTIVE lsm_inspect/reports_every_*)
target_compile_definitions(unit_lsm_inspect PRIVATE
  GOLDEN_DIRECTORY="${PROJECT_SOURCE_DIR}/tests/golden/lsm")
