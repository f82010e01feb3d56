nk_library(nk_service LAYER 3
  SOURCES audit.c health.c json.c meta_writer.c shared_bytes.c node_id_conflict.c relocation.c service.c
          mutex.c node_list.c schema.c shard_list.c size_text.c version.c version_text.c
  DEPS nk_config nk_observe nk_env nk_base
  SYSTEM pthread)
set_source_files_properties(version_text.c PROPERTIES
  COMPILE_DEFINITIONS "${NK_VERSION_DEFINITIONS}")
