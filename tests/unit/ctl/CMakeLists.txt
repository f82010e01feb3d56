# The first two programs replace the gRPC and HTTP clients of norikvctl with stubs.
set(ctl ${PROJECT_SOURCE_DIR}/services/ctl)
nk_unit_test(ctl
  SOURCES repair_test.c view_test.c
    ${ctl}/commands/nodes.c ${ctl}/client/credentials.c ${ctl}/repair.c
    ${ctl}/options.c ${ctl}/output.c ${ctl}/client/clock.c ${ctl}/view.c
  DEPS ctl_json nk_env_posix nk_secret nk_view nk_service nk_proto nk_config nk_env nk_base)

nk_unit_test(ctl_status
  SOURCES status_test.c
    ${ctl}/../gateway/health/advice.c ${ctl}/../gateway/health/problems.c
    ${ctl}/command_text.c ${ctl}/commands/status.c ${ctl}/client/credentials.c ${ctl}/repair.c
    ${ctl}/options.c ${ctl}/output.c ${ctl}/client/clock.c ${ctl}/view.c
  DEPS ctl_json nk_data_json nk_env_posix nk_secret nk_view nk_service nk_proto nk_config nk_env
    nk_registry nk_base)

nk_unit_test(loadgen SOURCES loadgen_test.c DEPS loadgen)
