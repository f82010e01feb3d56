# The reflection service needs the descriptors of all served services and of their imports.
set(served_protos norikv/v1/kv.proto norikv/v1/meta.proto norikv/v1/admin.proto etcd/v3/mvcc.proto
  etcd/v3/rpc.proto etcd/v3/lock.proto etcd/v3/election.proto
  grpc/health/v1/health.proto grpc/reflection/v1/reflection.proto
  grpc/reflection/v1alpha/reflection.proto)
list(TRANSFORM served_protos PREPEND ${PROJECT_SOURCE_DIR}/proto/ OUTPUT_VARIABLE sources)
set(descriptors ${CMAKE_CURRENT_BINARY_DIR}/descriptors.ds)
add_custom_command(
  OUTPUT ${descriptors}
  COMMAND ${NK_PROTOC} --proto_path=${PROJECT_SOURCE_DIR}/proto --include_imports
    --descriptor_set_out=${descriptors} ${served_protos}
  DEPENDS ${sources} VERBATIM)

nk_library(gateway_grpc LAYER 9
  SOURCES batch.c call.c cluster_check.c cluster_watch.c descriptors.c etcd_stream.c health.c log.c
    pipeline.c range_stream.c reflection.c server.c stream.c unary.c watches.c worker.c
    transport/connections.c transport/field_counter.c transport/frames.c
  DEPS gateway nk_accounts nk_bridge nk_tls nk_secret nk_service nk_proto nk_config nk_observe nk_env nk_base
  SYSTEM grpc gpr pthread)
set_source_files_properties(descriptors.c PROPERTIES OBJECT_DEPENDS ${descriptors}
  COMPILE_OPTIONS --embed-dir=${CMAKE_CURRENT_BINARY_DIR})

# Debian's ccache does not notice a change of a file that #embed reads.
set_property(TARGET gateway_grpc PROPERTY C_COMPILER_LAUNCHER "")
