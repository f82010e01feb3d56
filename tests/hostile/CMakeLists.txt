# The generator of system.hostile_tenant.
set(ctl ${PROJECT_SOURCE_DIR}/services/ctl)
nk_program(hostile_tenant
  SOURCES call.c choices.c connection.c flow.c flow_shape.c grpc_session.c http_request.c
    http_response.c main.c methods.c request.c search.c template.c tenant.c tls_socket.c
    ${ctl}/client/clock.c ${ctl}/client/credentials.c ${ctl}/options.c ${ctl}/output.c
  DEPS nk_data_json nk_env_posix nk_secret nk_service nk_proto nk_config nk_env nk_base
  SYSTEM nghttp2 ssl crypto)
