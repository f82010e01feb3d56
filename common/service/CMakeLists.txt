nk_library(nk_service LAYER 3
  SOURCES audit.c health.c json.c meta_writer.c published.c refusal.c relocation.c service.c
          version.c
  DEPS nk_config nk_observe nk_env nk_base)
