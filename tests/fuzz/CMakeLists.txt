# Defines a fuzz target from NAME_fuzz.c. The fuzz preset links it with libFuzzer. All other presets
# link replay_main.c and run the committed corpus as the test fuzz.NAME.
#
#   nk_fuzz(frame SOURCES more.c DEPS nk_proto)
function(nk_fuzz name)
  cmake_parse_arguments(F "" "" "SOURCES;DEPS;SYSTEM" ${ARGN})
  if(NK_FUZZ)
    nk_program(fuzz_${name} SOURCES ${name}_fuzz.c ${F_SOURCES} DEPS ${F_DEPS} SYSTEM ${F_SYSTEM})
    target_link_options(fuzz_${name} PRIVATE -fsanitize=fuzzer)
    add_test(NAME fuzz.${name} COMMAND fuzz_${name} -max_total_time=60 -max_len=65536 -timeout=60
      ${CMAKE_CURRENT_BINARY_DIR}/found_${name} ${CMAKE_CURRENT_SOURCE_DIR}/corpus/${name})
    file(MAKE_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR}/found_${name})
  else()
    nk_program(fuzz_${name} SOURCES ${name}_fuzz.c ${F_SOURCES} replay_main.c DEPS ${F_DEPS}
      SYSTEM ${F_SYSTEM})
    add_test(NAME fuzz.${name} COMMAND fuzz_${name} ${CMAKE_CURRENT_SOURCE_DIR}/corpus/${name})
  endif()
  set_tests_properties(fuzz.${name} PROPERTIES LABELS fuzz TIMEOUT 300)
endfunction()

nk_fuzz(access DEPS gateway)
nk_fuzz(backup DEPS admin)
nk_fuzz(batch SOURCES ../unit/fake_env/fake_env.c DEPS gateway sim_env)
nk_fuzz(block DEPS lsm)
nk_fuzz(command DEPS kv sim_fs)
nk_fuzz(config DEPS nk_config)
nk_fuzz(connection SOURCES ../unit/gateway/grpc/bridge_rig.c ../unit/tls/authority.c
  DEPS gateway_grpc SYSTEM ssl crypto)
nk_fuzz(filter DEPS lsm)
nk_fuzz(frame DEPS nk_proto)
nk_fuzz(history DEPS lineage)
nk_fuzz(health DEPS gateway ctl_json)
nk_fuzz(http_headers DEPS gateway_http nk_http)
nk_fuzz(http_key DEPS gateway_http)
nk_fuzz(http_watch DEPS gateway_http nk_proto)
nk_fuzz(http_json DEPS gateway_http)
nk_fuzz(import SOURCES ${PROJECT_SOURCE_DIR}/services/ctl/lines.c
  ${PROJECT_SOURCE_DIR}/services/ctl/import_input.c DEPS ctl_json)
nk_fuzz(lsm SOURCES ../unit/shardhost/engine/lsm/history.c ../unit/shardhost/engine/lsm/model.c DEPS lsm sim_fs)
nk_fuzz(manifest DEPS lsm_inspect lsm sim_fs)
nk_fuzz(metrics DEPS nk_observe)
nk_fuzz(raftlog DEPS raftlog sim_fs)
nk_fuzz(registry DEPS nk_registry nk_service)
nk_fuzz(request DEPS gateway kv nk_proto)
nk_fuzz(resolver DEPS gossip)
nk_fuzz(role DEPS gateway shardhost gossip sim_env)
nk_fuzz(scan DEPS gateway)
nk_fuzz(swim DEPS swim)
nk_fuzz(table SOURCES ../unit/shardhost/engine/lsm/table_rig.c DEPS lsm_inspect lsm sim_fs)
nk_fuzz(txn DEPS gateway kv nk_proto)
nk_fuzz(watch DEPS gateway)

# Regenerates the seed inputs of the block, filter, manifest and table targets. It is run manually.
nk_program(fuzz_seeds SOURCES seeds_main.c ../unit/shardhost/engine/lsm/table_rig.c DEPS lsm sim_fs)
