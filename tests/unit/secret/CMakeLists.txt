nk_unit_test(secret SOURCES seal_test.c secret_test.c DEPS nk_secret)
