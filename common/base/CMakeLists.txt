set(sources alloc.c arena.c attempts.c buf.c codec.c consistency.c crc32c.c endpoint.c err.c hash.c heap.c
  fair_queue.c key_range.c map.c prng.c round_trip.c frame_window.c send_queue.c send_window.c
  table_hash.c text.c user_text.c utf8.c)
if(NK_INJECT_BUGS)
  list(APPEND sources injected_bug.c)
endif()
nk_library(nk_base LAYER 0 PURE SOURCES ${sources} SYSTEM isal sodium unistring)
