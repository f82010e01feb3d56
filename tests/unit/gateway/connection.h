#pragma once

/* The account of a client's connection, on which a test opens charges as a frontend would. */

#include "common/accounts/accounts.h"

struct test_connection {
    struct nk_reclaim_queue reclaimed;
    struct nk_account *account;

    /* The first charge is that of the connection, which is empty. */
    struct nk_charge charges[8];
    size_t count;
};

void test_connection_open(struct test_connection *connection, struct nk_budget *budget,
                          nk_user_id user);

/* Closes the connection and all of its charges. */
void test_connection_close(struct test_connection *connection);

/* Opens a charge, which must fit. */
struct nk_charge *test_connection_charge(struct test_connection *connection, size_t bytes);

/* Opens a charge for an unread response that leaves only `free_bytes` of the budget. */
struct nk_charge *test_connection_fill(struct test_connection *connection, size_t free_bytes);

size_t budget_used_bytes(struct nk_budget *budget);
