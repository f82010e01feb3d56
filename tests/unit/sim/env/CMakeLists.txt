nk_unit_test(simfs SOURCES fs_test.c DEPS sim_fs)
