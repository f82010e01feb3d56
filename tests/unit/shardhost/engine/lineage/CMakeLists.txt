nk_unit_test(lineage SOURCES history_test.c lineage_test.c DEPS lineage)
