#include "tests/unit/gateway/connection.h"

static void ignore_wakeup(void *)
{
}

void test_connection_open(struct test_connection *connection, struct nk_budget *budget,
                          nk_user_id user)
{
    *connection = (struct test_connection){.count = 1};
    nk_reclaim_queue_init(&connection->reclaimed, budget, (struct nk_waker){ignore_wakeup, NULL});
    connection->account = nk_account_open(&connection->charges[0], &(struct nk_endpoint){0}, 0,
                                          &connection->reclaimed);
    bool fits = nk_account_assign(connection->account, user);
    NK_ASSERT(fits);
}

void test_connection_close(struct test_connection *connection)
{
    while (connection->count > 0) {
        nk_charge_close(&connection->charges[--connection->count]);
    }
}

struct nk_charge *test_connection_charge(struct test_connection *connection, size_t bytes)
{
    NK_ASSERT(connection->count < NK_COUNT_OF(connection->charges));
    struct nk_charge *charge = &connection->charges[connection->count++];
    bool fits = nk_charge_open(charge, connection->account, bytes, &connection->reclaimed);
    NK_ASSERT(fits);
    return charge;
}

struct nk_charge *test_connection_fill(struct test_connection *connection, size_t free_bytes)
{
    struct nk_budget *budget = connection->reclaimed.budget;
    size_t limit = (size_t)nk_gauge_get(&nk_budget_metrics(budget)->limit[NK_RESOURCE_BYTES]);
    struct nk_charge *charge = test_connection_charge(connection, 0);
    nk_charge_set_output(charge, limit - budget_used_bytes(budget) - free_bytes);
    return charge;
}

size_t budget_used_bytes(struct nk_budget *budget)
{
    return (size_t)nk_gauge_get(&nk_budget_metrics(budget)->used[NK_RESOURCE_BYTES]);
}
