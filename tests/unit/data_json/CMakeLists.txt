nk_unit_test(data_json SOURCES data_json_test.c DEPS nk_data_json)
