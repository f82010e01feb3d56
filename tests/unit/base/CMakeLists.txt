nk_unit_test(base
  SOURCES alloc_test.c arena_test.c attempts_test.c backoff_test.c buf_test.c bytes_test.c codec_test.c
    crc32c_test.c endpoint_test.c err_test.c fair_queue_test.c key_range_test.c
    frame_window_test.c hash_test.c heap_test.c list_test.c map_test.c mpsc_test.c prng_test.c round_trip_test.c
    send_window_test.c table_hash_test.c text_test.c units_test.c user_text_test.c utf8_test.c
  DEPS nk_base SYSTEM pthread)
