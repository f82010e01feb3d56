nk_unit_test(tls SOURCES authority.c stream_test.c trust_test.c DEPS nk_tls SYSTEM ssl crypto)
