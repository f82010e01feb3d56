# Measures the memory and latency bounds of the storage engine (see tests/bench/README.md).
nk_program(bench_bounds
  SOURCES bounds.c instances.c storm.c checkpoint.c store.c env.c data.c process.c
  DEPS loadgen lsm nk_env_posix nk_env nk_base)
# Sanitizers distort the memory usage that this test measures.
if(NOT NK_SANITIZE)
  add_test(NAME bench.bounds COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/bounds_test.py)
  set_tests_properties(bench.bounds PROPERTIES
    LABELS bench PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 600
    ENVIRONMENT NK_BUILD_DIR=${PROJECT_BINARY_DIR})
endif()

# Compares the storage engine with RocksDB and LevelDB (see tests/bench/README.md). It is built only
# if both are installed, which `deploy/install-deps bench` does.
find_path(NK_ROCKSDB_INCLUDE rocksdb/c.h)
find_library(NK_ROCKSDB rocksdb)
find_path(NK_LEVELDB_INCLUDE leveldb/c.h)
find_library(NK_LEVELDB leveldb)
if(NK_SANITIZE)
  return()
elseif(NOT (NK_ROCKSDB_INCLUDE AND NK_ROCKSDB AND NK_LEVELDB_INCLUDE AND NK_LEVELDB))
  add_test(NAME bench.engine COMMAND ${CMAKE_COMMAND} -E echo
    "SKIPPED (all cases): requires RocksDB and LevelDB, which `deploy/install-deps bench` installs")
  set_tests_properties(bench.engine PROPERTIES LABELS bench SKIP_REGULAR_EXPRESSION SKIPPED)
  return()
endif()
nk_program(bench_engine
  SOURCES main.c workload.c data.c process.c env.c norikv.c rocksdb.c leveldb.c
  DEPS loadgen lsm raftlog nk_env_posix nk_env nk_base
  SYSTEM ${NK_ROCKSDB} ${NK_LEVELDB} pthread)
add_test(NAME bench.engine COMMAND ${NK_PYTHON} -B ${CMAKE_CURRENT_SOURCE_DIR}/engine_test.py)
set_tests_properties(bench.engine PROPERTIES
  LABELS bench PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 300
  ENVIRONMENT "NK_SOURCE_DIR=${PROJECT_SOURCE_DIR};NK_BUILD_DIR=${PROJECT_BINARY_DIR}")
