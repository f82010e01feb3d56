/* Runs random work of greedy users, anonymous hosts, clients on probation and one light user in
 * virtual time, and compares the budget with a model after every step. */

#include <criterion/criterion.h>

#include "common/accounts/accounts.h"
#include "common/base/prng.h"

#define LIMIT           ((size_t)160000)
#define MARGIN          (LIMIT / NK_BUDGET_MARGIN_DIVISOR)
#define CONNECTIONS_MAX ((size_t)32)
#define CLIENT_COUNT    64
#define WORK_COUNT      4

/* The first client is the only one of the light user. Four other users compete with it. */
#define LIGHT_USER      5
#define LIGHT_BYTES_MAX (LIMIT / 10 / WORK_COUNT)

struct work {
    struct nk_charge charge;
    struct client *client;
    bool is_open;
    size_t bytes;
    size_t output_bytes;

    /* The output that the work is waiting for, or 0. */
    size_t wanted_bytes;

    /* The time at which the client stopped making progress, or 0. */
    uint64_t stalled_us;
};

/* The first work of a client is its connection. */
struct client {
    struct nk_account *account;
    bool is_on_probation;
    struct work works[WORK_COUNT];
};

static struct nk_prng prng;
static struct nk_budget *budget;
static struct nk_reclaim_queue queue;
static struct client clients[CLIENT_COUNT];
static uint64_t now_us;
static bool has_reclaimed;
static bool may_grant;

TestSuite(accounts_model, .timeout = 60);

static void set_flag(void *flag)
{
    *(bool *)flag = true;
}

static bool is_light(const struct work *work)
{
    return work->client == &clients[0];
}

static size_t draw_bytes(const struct work *work)
{
    size_t bytes_max = nk_prng_chance(&prng, 500000) ? MARGIN : MARGIN / 16;
    return (size_t)nk_prng_between(&prng, 1, is_light(work) ? LIGHT_BYTES_MAX / 2 : bytes_max);
}

static void close_work(struct work *work)
{
    size_t count = work == work->client->works ? WORK_COUNT : 1;
    for (size_t i = 0; i < count; i++) {
        nk_charge_close(&work[i].charge);
        work[i] = (struct work){.client = work[i].client};
    }
}

static void assign_user(struct client *client)
{
    bool is_light_user = is_light(client->works);
    nk_user_id user = is_light_user ? LIGHT_USER : nk_prng_below(&prng, LIGHT_USER);
    bool fits = nk_account_assign(client->account, user);
    cr_assert(fits || !is_light_user);
    client->is_on_probation &= !fits || user == NK_USER_ID_UNKNOWN;
}

static void open_work(struct work *work)
{
    struct client *client = work->client;
    size_t bytes = draw_bytes(work);
    if (work == client->works) {
        const struct nk_endpoint peer = {.ip[15] = (uint8_t)nk_prng_below(&prng, 3)};
        bytes /= 8;
        client->account = nk_account_open(&work->charge, &peer, bytes, &queue);
        client->is_on_probation = true;
        work->is_open = true;
        assign_user(client);
    } else {
        work->is_open = nk_charge_open(&work->charge, client->account, bytes, &queue);
        cr_assert(work->is_open || !is_light(work));
    }
    work->bytes = work->is_open ? bytes : 0;
}

/* Applies a change that only the other users make. */
static void change_greedy_work(struct work *work)
{
    size_t bytes = draw_bytes(work);
    uint64_t choice = nk_prng_below(&prng, 16);
    if (choice < 6) {
        work->bytes += nk_charge_grow(&work->charge, bytes) ? bytes : 0;
    } else if (choice < 10) {
        nk_charge_add(&work->charge, bytes);
        work->bytes += bytes;
    } else if (choice < 13) {
        work->stalled_us = work->stalled_us == 0 ? now_us : 0;
    } else if (choice < 15) {
        assign_user(work->client);
    } else {
        nk_account_revoke(work->client->account);
        work->client->is_on_probation = true;
    }
}

static void change_work(struct work *work)
{
    size_t bytes = draw_bytes(work);
    bool has_output = work->output_bytes > 0 || work->wanted_bytes > 0;
    uint64_t choice = nk_prng_below(&prng, 16);
    if (choice < 2) {
        close_work(work);
    } else if (choice < 3) {
        nk_charge_remove(&work->charge, work->bytes / 2);
        work->bytes -= work->bytes / 2;
    } else if (choice < 5) {
        work->output_bytes = has_output ? 0 : bytes;
        work->wanted_bytes = 0;
        nk_charge_set_output(&work->charge, work->output_bytes);
    } else if (choice < 6 && !has_output) {
        work->output_bytes = nk_charge_speculate(&work->charge, bytes);
    } else if (choice < 9 && !has_output) {
        work->wanted_bytes = bytes;
        nk_charge_await_output(&work->charge, bytes, work, (struct nk_waker){set_flag, &may_grant});
    } else if (!is_light(work)) {
        change_greedy_work(work);
    }
}

static void report_stalls(void)
{
    for (size_t i = 0; i < CLIENT_COUNT * WORK_COUNT; i++) {
        struct work *work = &clients[i / WORK_COUNT].works[i % WORK_COUNT];
        nk_charge_set_stall(&work->charge, work->stalled_us != 0 ? now_us - work->stalled_us : 0);
    }
}

/* Takes the grants and the reclaimed charges, but only after a wakeup, as a real thread would. */
static void handle_wakeups(void)
{
    while (may_grant || has_reclaimed) {
        for (struct work *work; may_grant && (work = nk_budget_grant_output(budget)) != NULL;) {
            cr_assert_gt(work->wanted_bytes, 0);
            work->output_bytes = work->wanted_bytes;
            work->wanted_bytes = 0;
        }
        may_grant = false;
        for (struct nk_charge *charge;
             has_reclaimed && (charge = nk_reclaim_queue_take(&queue)) != NULL;) {
            struct work *work = NK_CONTAINER_OF(charge, struct work, charge);
            cr_assert_not(is_light(work));
            close_work(work);
        }
        has_reclaimed = false;
    }
}

static void check_totals(void)
{
    /* The first index is 1 for probation. */
    size_t held[2][NK_RESOURCE_COUNT] = {0};
    int64_t waiting_count = 0;
    for (const struct client *client = clients; client < clients + CLIENT_COUNT; client++) {
        held[client->is_on_probation][NK_RESOURCE_CONNECTIONS] += client->works[0].is_open;
        for (const struct work *work = client->works; work < client->works + WORK_COUNT; work++) {
            held[client->is_on_probation][NK_RESOURCE_BYTES] += work->bytes + work->output_bytes;
            waiting_count += work->wanted_bytes > 0;
        }
    }

    /* Criterion's assertions are too slow for every step. */
    struct nk_budget_metrics *metrics = nk_budget_metrics(budget);
    NK_ASSERT(nk_gauge_get(&metrics->waiting) == waiting_count);
    NK_ASSERT(held[0][NK_RESOURCE_BYTES] <= LIMIT + 2 * MARGIN);
    NK_ASSERT(held[0][NK_RESOURCE_CONNECTIONS] <= CONNECTIONS_MAX);
    for (size_t i = 0; i < NK_RESOURCE_COUNT; i++) {
        size_t limit = (size_t)nk_gauge_get(&metrics->limit[i]);
        NK_ASSERT((size_t)nk_gauge_get(&metrics->used[i]) == held[0][i] + held[1][i]);
        NK_ASSERT((size_t)nk_gauge_get(&metrics->on_probation[i]) == held[1][i]);
        NK_ASSERT(held[0][i] + held[1][i] <= limit ||
                  held[1][i] <= limit / NK_BUDGET_MARGIN_DIVISOR);
    }
    NK_ASSERT(nk_budget_grant_output(budget) == NULL);
}

static void run_step(void)
{
    struct client *client =
        &clients[nk_prng_chance(&prng, 100000) ? 0 : nk_prng_below(&prng, CLIENT_COUNT)];
    struct work *work =
        &client->works[client->works[0].is_open ? nk_prng_below(&prng, WORK_COUNT) : 0];
    if (nk_prng_chance(&prng, 50000)) {
        now_us += NK_STALLED_US / 2;
        report_stalls();
    } else if (work->is_open) {
        change_work(work);
    } else {
        open_work(work);
    }
    handle_wakeups();
    check_totals();
}

Test(accounts_model, the_totals_match_and_a_light_user_is_never_disturbed)
{
    for (uint64_t seed = 1; seed <= 20; seed++) {
        nk_prng_init(&prng, seed);
        budget = nk_budget_new(LIMIT, CONNECTIONS_MAX, NULL);
        nk_reclaim_queue_init(&queue, budget, (struct nk_waker){set_flag, &has_reclaimed});
        for (size_t i = 0; i < CLIENT_COUNT * WORK_COUNT; i++) {
            clients[i / WORK_COUNT].works[i % WORK_COUNT].client = &clients[i / WORK_COUNT];
        }
        for (size_t step = 0; step < 10000; step++) {
            run_step();
        }
        cr_expect_gt(nk_counter_get(&nk_budget_metrics(budget)->rejected), 100);
        cr_expect_gt(nk_counter_get(&nk_budget_metrics(budget)->reclaimed), 100);
        for (size_t i = 0; i < CLIENT_COUNT; i++) {
            close_work(clients[i].works);
        }
        handle_wakeups();
        check_totals();
        nk_budget_free(&budget);
    }
}
