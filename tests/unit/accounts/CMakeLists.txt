nk_unit_test(accounts SOURCES accounts_test.c model_test.c DEPS nk_accounts)
