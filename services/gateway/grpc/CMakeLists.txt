# The health and reflection services are generated from gRPC's .proto files (Debian: grpc-proto).
find_path(NK_GRPC_PROTO grpc/health/v1/health.proto PATHS /usr/share/grpc-proto REQUIRED)
set(generated_sources)
foreach(file grpc/health/v1/health grpc/reflection/v1/reflection)
  set(outputs ${CMAKE_CURRENT_BINARY_DIR}/${file}.pb-c.c ${CMAKE_CURRENT_BINARY_DIR}/${file}.pb-c.h)
  add_custom_command(
    OUTPUT ${outputs}
    COMMAND ${PROTOC_C} --proto_path=${NK_GRPC_PROTO} --c_out=${CMAKE_CURRENT_BINARY_DIR} ${file}.proto
    DEPENDS ${NK_GRPC_PROTO}/${file}.proto VERBATIM)
  list(APPEND generated_sources ${outputs})
endforeach()

# The reflection service needs the descriptors of all served services.
find_program(PROTOC protoc REQUIRED)
set(norikv_protos norikv/v1/kv.proto norikv/v1/meta.proto norikv/v1/admin.proto)
set(grpc_protos grpc/health/v1/health.proto grpc/reflection/v1/reflection.proto
  grpc/reflection/v1alpha/reflection.proto)
set(descriptors ${CMAKE_CURRENT_BINARY_DIR}/descriptors.ds)
set(sources)
foreach(file ${norikv_protos})
  list(APPEND sources ${PROJECT_SOURCE_DIR}/proto/${file})
endforeach()
foreach(file ${grpc_protos})
  list(APPEND sources ${NK_GRPC_PROTO}/${file})
endforeach()
add_custom_command(
  OUTPUT ${descriptors}
  COMMAND ${PROTOC} --proto_path=${PROJECT_SOURCE_DIR}/proto --proto_path=${NK_GRPC_PROTO}
    --include_imports --descriptor_set_out=${descriptors} ${norikv_protos} ${grpc_protos}
  DEPENDS ${sources} VERBATIM)
set_source_files_properties(descriptors.S PROPERTIES
  COMPILE_DEFINITIONS DESCRIPTOR_SET="${descriptors}" OBJECT_DEPENDS ${descriptors})

nk_library(gateway_grpc LAYER 6
  SOURCES batch.c bind.c cluster_watch.c credentials.c descriptors.S descriptors.c health.c
    incoming.c key_watch.c reflection.c server.c stream.c unary.c unregistered.c watch_call.c
    compat/abseil.c compat/accept.c compat/connections.c compat/frames.c compat/hooks.c
    compat/log.c compat/throttle.c
    ${generated_sources}
  DEPS gateway nk_tls nk_secret nk_service nk_proto nk_config nk_observe nk_env nk_base
  SYSTEM grpc gpr ssl crypto dl pthread)
target_include_directories(gateway_grpc SYSTEM PRIVATE ${CMAKE_CURRENT_BINARY_DIR})
