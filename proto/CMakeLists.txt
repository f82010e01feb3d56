# Builds the generated protobuf-c code and the frame codec.
set(proto_files
  grpc/health/v1/health.proto grpc/reflection/v1/reflection.proto
  norikv/v1/kv.proto norikv/v1/meta.proto norikv/v1/admin.proto
  norikv/internal/v1/shard.proto norikv/internal/v1/gossip.proto norikv/internal/v1/peer.proto
  norikv/internal/v1/backup.proto norikv/internal/v1/registry.proto norikv/internal/v1/scan.proto
  norikv/internal/v1/membership.proto norikv/internal/v1/recovery.proto
  norikv/internal/v1/watch.proto norikv/internal/v1/keyspace.proto norikv/internal/v1/usage.proto
  etcd/v3/mvcc.proto etcd/v3/rpc.proto etcd/v3/lock.proto etcd/v3/election.proto)
set(generated)
foreach(file ${proto_files})
  string(REPLACE ".proto" ".pb-c.c" source ${file})
  string(REPLACE ".proto" ".pb-c.h" header ${file})
  add_custom_command(
    OUTPUT ${PROJECT_BINARY_DIR}/proto/${source} ${PROJECT_BINARY_DIR}/proto/${header}
    COMMAND ${NK_PROTOC} --plugin=${NK_PROTOC_GEN_C} --proto_path=${CMAKE_CURRENT_SOURCE_DIR}
      --c_out=${PROJECT_BINARY_DIR}/proto ${file}
    DEPENDS ${file} WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR} VERBATIM)
  list(APPEND generated ${PROJECT_BINARY_DIR}/proto/${source} ${PROJECT_BINARY_DIR}/proto/${header})
endforeach()
nk_library(nk_proto LAYER 2 SOURCES frame.c locate.c wire.c ${generated} DEPS nk_base)
# Generated files include each other as "norikv/...", whereas our code uses "proto/norikv/...".
target_include_directories(nk_proto PUBLIC ${PROJECT_BINARY_DIR} PRIVATE ${PROJECT_BINARY_DIR}/proto)
target_include_directories(nk_proto SYSTEM PUBLIC ${PROJECT_BINARY_DIR}/proto)
target_link_libraries(nk_proto PUBLIC protobuf-c)
