# Defines a multithreaded stress test that exits with status 0 or aborts. These tests do not use
# Criterion, because it does not work under ThreadSanitizer (the tsan preset).
#
#   nk_stress(worker DEPS nk_env_posix)
function(nk_stress name)
  cmake_parse_arguments(S "" "" "DEPS;SYSTEM" ${ARGN})
  nk_program(stress_${name} SOURCES ${name}_stress.c DEPS ${S_DEPS} SYSTEM pthread ${S_SYSTEM})
  add_test(NAME stress.${name} COMMAND stress_${name})
  set_tests_properties(stress.${name} PROPERTIES
    LABELS stress PROCESSORS ${NK_SLOTS_PER_CORE} TIMEOUT 300)
endfunction()

nk_stress(gateway DEPS gateway gossip shardhost sim_env nk_env_posix)
nk_stress(health DEPS nk_service)
nk_stress(http_stop DEPS nk_http nk_env_posix)
nk_stress(lsm DEPS lsm nk_env_posix)
nk_stress(observe DEPS nk_observe)
nk_stress(http_server DEPS nk_http nk_env_posix)
nk_stress(raftlog DEPS raftlog nk_env_posix)
nk_stress(worker DEPS nk_env_posix)
