nk_unit_test(proto SOURCES frame_test.c wire_test.c DEPS nk_proto)
