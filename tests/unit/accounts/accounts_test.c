/* Tests each rule of the budget. Connections are empty unless a test says otherwise, so that only
 * their work counts. */

#include "common/accounts/accounts.h"

#include <criterion/criterion.h>

#define LIMIT           ((size_t)1600)
#define MARGIN          (LIMIT / NK_BUDGET_MARGIN_DIVISOR)
#define CONNECTIONS_MAX ((size_t)32)

enum { UNKNOWN = NK_USER_ID_UNKNOWN, ANONYMOUS = NK_USER_ID_ANONYMOUS, ALICE, BOB, CAROL };

/* A connection, or the work of a connection. */
struct work {
    struct nk_charge charge;
    struct nk_account *account;
    bool is_reclaimed;
};

static struct nk_budget *budget;
static struct nk_budget_metrics *metrics;
static struct nk_reclaim_queue queue;
static struct work works[4096];
static size_t work_count;
static size_t reclaim_wakeups;
static size_t output_wakeups;

static void count_wakeup(void *count)
{
    ++*(size_t *)count;
}

static void set_up(void)
{
    budget = nk_budget_new(LIMIT, CONNECTIONS_MAX, NULL);
    metrics = nk_budget_metrics(budget);
    nk_reclaim_queue_init(&queue, budget, (struct nk_waker){count_wakeup, &reclaim_wakeups});
}

static size_t used_bytes(void)
{
    return (size_t)nk_gauge_get(&metrics->used[NK_RESOURCE_BYTES]);
}

static size_t probation_bytes(void)
{
    return (size_t)nk_gauge_get(&metrics->on_probation[NK_RESOURCE_BYTES]);
}

static uint64_t reclaimed_count(void)
{
    return nk_counter_get(&metrics->reclaimed);
}

static void tear_down(void)
{
    for (size_t i = 0; i < work_count; i++) {
        nk_charge_close(&works[i].charge);
    }
    cr_expect_eq(used_bytes(), 0);
    cr_expect_eq(reclaim_wakeups, reclaimed_count());
    nk_budget_free(&budget);
}

TestSuite(accounts, .init = set_up, .fini = tear_down, .timeout = 20);

static struct work *new_work(void)
{
    cr_assert_lt(work_count, NK_COUNT_OF(works));
    return &works[work_count++];
}

static struct work *connect_on_probation(uint8_t host, size_t bytes)
{
    struct work *connection = new_work();
    const struct nk_endpoint peer = {.ip[15] = host, .port = (uint16_t)work_count};
    connection->account = nk_account_open(&connection->charge, &peer, bytes, &queue);
    cr_assert_not_null(connection->account);
    return connection;
}

static struct work *connect_as(nk_user_id user, uint8_t host)
{
    struct work *connection = connect_on_probation(host, 0);
    cr_assert(nk_account_assign(connection->account, user));
    return connection;
}

/* Returns new work, or NULL if it is rejected. */
static struct work *start(const struct work *connection, size_t bytes)
{
    struct work *work = new_work();
    if (!nk_charge_open(&work->charge, connection->account, bytes, &queue)) {
        work_count--;
        return NULL;
    }
    return work;
}

/* Starts work until it is rejected, and returns the newest work, or NULL. */
static struct work *fill(const struct work *connection, size_t bytes)
{
    struct work *newest = NULL;
    for (struct work *work; (work = start(connection, bytes)) != NULL;) {
        newest = work;
    }
    return newest;
}

static bool is_reclaimed(const struct work *work)
{
    for (struct nk_charge *charge; (charge = nk_reclaim_queue_take(&queue)) != NULL;) {
        NK_CONTAINER_OF(charge, struct work, charge)->is_reclaimed = true;
    }
    return work->is_reclaimed;
}

/* Expects that `work` has been reclaimed, and that `count` charges have been reclaimed in total. */
#define EXPECT_RECLAIMED(work, count)                                                              \
    cr_expect(is_reclaimed(work) && reclaimed_count() == (count), "%d charges were reclaimed",     \
              (int)reclaimed_count())

static void stall(struct work *work)
{
    nk_charge_set_stall(&work->charge, NK_STALLED_US);
}

/* ---- The rule ---- */

Test(accounts, one_user_fills_the_budget_and_its_excess_is_rejected)
{
    struct work *newest = fill(connect_as(ALICE, 1), 10);
    cr_expect_eq(used_bytes(), LIMIT);
    cr_expect_null(start(connect_as(ALICE, 2), 1));
    cr_expect_not(nk_charge_grow(&newest->charge, 1));
    cr_expect_eq(nk_counter_get(&metrics->rejected), 3);
    cr_expect_eq(reclaimed_count(), 0);
    nk_charge_remove(&newest->charge, 5);
    cr_expect(nk_charge_grow(&newest->charge, 5));
}

Test(accounts, a_light_user_reclaims_the_newest_work_of_the_largest_user)
{
    struct work *alice = connect_as(ALICE, 1);
    struct work *carol = connect_as(CAROL, 1);
    (void)start(alice, 900);
    struct work *older = start(alice, 50);
    struct work *newest = start(alice, 50);
    (void)fill(connect_as(BOB, 1), 600);
    cr_expect(nk_account_is_outweighed(carol->account));
    cr_expect_not(nk_account_is_outweighed(alice->account));
    struct work *light = start(carol, 30);
    EXPECT_RECLAIMED(newest, 1);
    cr_expect(nk_charge_grow(&light->charge, 30));
    EXPECT_RECLAIMED(older, 2);
    cr_expect_eq(used_bytes(), LIMIT - 40);
}

Test(accounts, stalled_work_is_reclaimed_first_and_a_stalled_connection_before_it)
{
    struct work *blocked = connect_as(ALICE, 1);
    struct work *blocked_call = start(blocked, 10);
    struct work *alice = connect_as(ALICE, 1);
    struct work *recovered = start(alice, 10);
    struct work *stalled = start(alice, 10);
    struct work *newest = fill(alice, 10);
    stall(recovered);
    stall(stalled);
    stall(blocked);
    nk_charge_set_stall(&recovered->charge, NK_STALLED_US - 1);
    struct work *bob = connect_as(BOB, 1);
    (void)start(bob, 10);
    EXPECT_RECLAIMED(blocked, 1);
    (void)start(bob, 10);
    EXPECT_RECLAIMED(stalled, 2);
    (void)start(bob, 10);
    EXPECT_RECLAIMED(newest, 3);

    /* The work of a reclaimed connection is not queued, but it no longer counts. */
    cr_expect_not(is_reclaimed(blocked_call));
    cr_expect_not(nk_charge_grow(&blocked_call->charge, 0));
    cr_expect_null(start(blocked, 0));
    cr_expect_eq(used_bytes(), LIMIT);
}

Test(accounts, a_user_reclaims_only_the_stalled_work_of_its_other_connections)
{
    struct work *of_smaller_user = start(connect_as(BOB, 1), 10);
    struct work *first = connect_as(ALICE, 1);
    struct work *second = connect_as(ALICE, 1);
    struct work *stalled = start(first, 10);
    (void)fill(first, 10);
    stall(of_smaller_user);
    cr_expect_null(start(second, 10));
    stall(stalled);
    cr_expect_null(start(first, 10));
    cr_expect_not_null(start(second, 10));
    EXPECT_RECLAIMED(stalled, 1);
}

Test(accounts, work_that_stalls_until_the_timeout_is_reclaimed_even_if_memory_is_free)
{
    struct work *work = start(connect_as(ALICE, 1), 10);
    nk_charge_set_stall(NULL, NK_STALLED_US);
    nk_charge_set_stall(&work->charge, NK_STALL_TIMEOUT_US - 1);
    cr_expect_not(is_reclaimed(work));
    nk_charge_set_stall(&work->charge, NK_STALL_TIMEOUT_US);
    nk_charge_set_stall(&work->charge, NK_STALL_TIMEOUT_US);
    EXPECT_RECLAIMED(work, 1);
    cr_expect_eq(used_bytes(), 0);
}

Test(accounts, two_greedy_users_do_not_oscillate)
{
    static const size_t sizes[] = {7, 10, 64, 150, 333, 700, 1500};
    for (size_t i = 0; i < NK_COUNT_OF(sizes) * NK_COUNT_OF(sizes); i++) {
        size_t alice_bytes = sizes[i / NK_COUNT_OF(sizes)];
        size_t bob_bytes = sizes[i % NK_COUNT_OF(sizes)];
        struct work *alice = connect_as(ALICE, 1);
        struct work *bob = connect_as(BOB, 1);
        uint64_t settled_count = 0;
        for (size_t round = 0; round < 5; round++) {
            settled_count = reclaimed_count();
            (void)fill(alice, alice_bytes);
            (void)fill(bob, bob_bytes);
        }
        cr_expect_eq(reclaimed_count(), settled_count, "sizes %zu and %zu", alice_bytes, bob_bytes);
        for (; work_count > 0; work_count--) {
            nk_charge_close(&works[work_count - 1].charge);
        }
    }
}

Test(accounts, work_that_is_rejected_reclaims_nothing)
{
    struct work *bob = connect_as(BOB, 1);
    (void)start(bob, 600);
    (void)fill(connect_as(ALICE, 1), 10);
    cr_expect_null(start(bob, 210));
    cr_expect_eq(reclaimed_count(), 0);
    cr_expect_not_null(start(bob, 200));
    cr_expect_eq(reclaimed_count(), 20);
}

Test(accounts, one_huge_charge_does_not_protect_its_user)
{
    struct work *huge = start(connect_as(ALICE, 1), LIMIT);
    cr_expect_not_null(start(connect_as(BOB, 1), 1));
    EXPECT_RECLAIMED(huge, 1);
}

Test(accounts, anonymous_clients_are_one_user_that_is_divided_by_host)
{
    struct work *alice = connect_as(ALICE, 1);
    struct work *large = connect_as(ANONYMOUS, 1);
    struct work *same_host = connect_as(ANONYMOUS, 1);
    struct work *small = connect_as(ANONYMOUS, 2);
    (void)start(alice, 700);
    (void)start(small, 300);
    struct work *newest = fill(large, 10);
    cr_expect_null(start(same_host, 10));
    cr_expect_not_null(start(small, 10));
    EXPECT_RECLAIMED(newest, 1);

    /* Alice holds more than either host, but less than both together. */
    cr_expect_not_null(start(alice, 10));
    EXPECT_RECLAIMED(newest - 1, 2);
}

Test(accounts, shared_memory_counts_toward_its_user_but_is_never_reclaimed)
{
    struct work *watch = start(connect_as(ALICE, 1), 10);
    struct work *shared = new_work();
    nk_charge_open_shared(&shared->charge, budget, ALICE);
    nk_charge_add(&shared->charge, LIMIT - 10);
    cr_expect_not_null(start(connect_as(BOB, 1), 10));
    EXPECT_RECLAIMED(watch, 1);
    cr_expect_eq(used_bytes(), LIMIT);
}

Test(accounts, forced_growth_beyond_two_margins_costs_the_largest_user)
{
    struct work *grown = start(connect_as(ALICE, 1), 10);
    struct work *newest = fill(connect_as(ALICE, 2), 10);
    struct work *light = start(connect_as(BOB, 1), 0);
    nk_charge_add(&light->charge, 2 * MARGIN);
    cr_expect_eq(reclaimed_count(), 0);
    nk_charge_add(&light->charge, 1);
    EXPECT_RECLAIMED(newest, 1);

    /* Within that user, the connection that has grown pays. */
    nk_charge_set_output(&grown->charge, 10);
    EXPECT_RECLAIMED(grown, 2);
}

/* ---- Connections and probation ---- */

Test(accounts, the_same_rule_applies_to_connections)
{
    struct work *connections[CONNECTIONS_MAX];
    for (size_t i = 0; i < CONNECTIONS_MAX; i++) {
        connections[i] = connect_as(ALICE, 1);
    }
    struct work *excess = connect_on_probation(1, 0);
    cr_expect_not(nk_account_assign(excess->account, ALICE));
    cr_expect_eq(reclaimed_count(), 0);
    (void)connect_as(BOB, 1);
    EXPECT_RECLAIMED(connections[CONNECTIONS_MAX - 1], 1);
    stall(connections[3]);
    cr_expect(nk_account_assign(excess->account, ALICE));
    EXPECT_RECLAIMED(connections[3], 2);
    for (size_t i = 1; i < CONNECTIONS_MAX / 2; i++) {
        (void)connect_as(BOB, 1);
    }
    cr_expect_not(nk_account_assign(connect_on_probation(1, 0)->account, BOB));
    cr_expect_not(nk_account_assign(connect_on_probation(1, 0)->account, ALICE));
}

Test(accounts, probation_borrows_free_memory_and_returns_all_but_one_margin)
{
    for (size_t i = 0; i < 16; i++) {
        (void)connect_on_probation(1, LIMIT / 16);
    }
    cr_expect_eq(probation_bytes(), LIMIT);
    (void)fill(connect_as(ALICE, 2), 10);
    cr_expect_eq(probation_bytes(), MARGIN);
    cr_expect_eq(used_bytes(), LIMIT + MARGIN);
}

Test(accounts, probation_reclaims_the_oldest_of_its_largest_host_and_never_from_users)
{
    stall(fill(connect_as(ALICE, 1), 10));
    struct work *probe = connect_on_probation(1, 20);
    struct work *oldest = connect_on_probation(2, 40);
    (void)connect_on_probation(2, 40);
    for (size_t i = 0; i < 10; i++) {
        (void)connect_on_probation(2, 40);
    }
    cr_expect(is_reclaimed(oldest));
    cr_expect_not(is_reclaimed(probe));
    cr_expect_not_null(start(probe, 10));
    cr_expect_null(start(probe, MARGIN + 1));
    cr_expect_null(
        nk_account_open(&new_work()->charge, &(struct nk_endpoint){0}, MARGIN + 1, &queue));
    cr_expect_eq(used_bytes() - probation_bytes(), LIMIT);
}

Test(accounts, a_handshake_outlasts_the_idle_connections_of_many_hosts)
{
    (void)fill(connect_as(ALICE, 1), 10);
    struct work *probe = connect_on_probation(1, MARGIN / 10);
    nk_charge_add(&probe->charge, MARGIN / 5);
    struct work *oldest = connect_on_probation(2, MARGIN / 10);
    for (uint8_t host = 3; host < 100; host++) {
        nk_account_record_input(probe->account);
        (void)connect_on_probation(host, MARGIN / 10);
    }
    cr_expect(is_reclaimed(oldest));
    cr_expect_not(is_reclaimed(probe));
}

Test(accounts, a_handshake_outlasts_the_large_connections_of_other_hosts)
{
    nk_budget_free(&budget);
    budget = nk_budget_new(64 * NK_MIB, CONNECTIONS_MAX, NULL);
    metrics = nk_budget_metrics(budget);
    nk_reclaim_queue_init(&queue, budget, (struct nk_waker){count_wakeup, &reclaim_wakeups});
    struct work *handshake = connect_on_probation(1, 128 * NK_KIB);

    /* Each host holds half of a margin, and together they fill the budget. */
    for (uint8_t host = 2; host < 2 + 2 * NK_BUDGET_MARGIN_DIVISOR; host++) {
        (void)connect_on_probation(host, 64 * NK_MIB / NK_BUDGET_MARGIN_DIVISOR / 2);
    }
    cr_expect_not(is_reclaimed(handshake));
}

Test(accounts, probation_reclaims_the_silent_connection_of_the_host_with_the_most_connections)
{
    (void)fill(connect_as(ALICE, 1), 10);
    (void)connect_on_probation(1, MARGIN / 2);
    struct work *active = connect_on_probation(2, MARGIN / 5);
    struct work *silent = connect_on_probation(2, MARGIN / 5);
    nk_account_record_input(active->account);
    (void)connect_on_probation(3, MARGIN / 5);
    EXPECT_RECLAIMED(silent, 1);
}

Test(accounts, the_calls_of_one_connection_on_probation_do_not_displace_other_hosts)
{
    (void)fill(connect_as(ALICE, 1), 10);
    struct work *probe = connect_on_probation(1, MARGIN / 10);
    (void)fill(connect_on_probation(2, MARGIN / 10), MARGIN / 10);
    cr_expect_not(is_reclaimed(probe));
}

Test(accounts, a_connection_that_does_not_fit_stays_on_probation)
{
    struct work *newest = fill(connect_as(ALICE, 1), 10);
    struct work *connection = connect_on_probation(1, 10);
    cr_expect(nk_account_assign(connection->account, UNKNOWN));
    cr_expect_not(nk_account_assign(connection->account, ALICE));
    cr_expect_eq(probation_bytes(), 10);
    cr_expect(nk_account_assign(connection->account, BOB));
    cr_expect_eq(probation_bytes(), 0);
    EXPECT_RECLAIMED(newest, 1);
}

Test(accounts, a_connection_changes_its_named_user_only_while_it_has_no_work)
{
    struct work *bob = connect_as(BOB, 1);
    struct work *proxy = connect_as(ALICE, 1);
    struct work *work = start(proxy, 100);
    cr_expect(nk_account_assign(proxy->account, BOB));
    cr_expect(nk_account_is_outweighed(bob->account));
    nk_charge_close(&work->charge);
    cr_expect(nk_account_assign(proxy->account, BOB));
    (void)start(proxy, 100);
    cr_expect_not(nk_account_is_outweighed(bob->account));
}

Test(accounts, a_revoked_connection_returns_to_probation)
{
    struct work *revoked = connect_as(ALICE, 1);
    (void)start(revoked, LIMIT / 2);
    nk_account_revoke(revoked->account);
    cr_expect_eq(probation_bytes(), LIMIT / 2);
    (void)fill(connect_as(BOB, 1), 10);
    EXPECT_RECLAIMED(revoked, 1);
    cr_expect_eq(used_bytes(), LIMIT);
}

/* ---- Output ---- */

static struct work *await_output(struct work *work, size_t bytes)
{
    nk_charge_await_output(&work->charge, bytes, work,
                           (struct nk_waker){count_wakeup, &output_wakeups});
    return work;
}

static struct work *hold_output(struct work *connection, size_t bytes)
{
    struct work *work = start(connection, 0);
    nk_charge_set_output(&work->charge, bytes);
    return work;
}

Test(accounts, waiting_users_and_their_connections_are_served_in_rotation)
{
    struct work *connections[] = {connect_as(ALICE, 1), connect_as(ALICE, 1), connect_as(BOB, 1)};
    struct work *reads[3][2];
    for (size_t i = 0; i < 6; i++) {
        reads[i / 2][i % 2] = await_output(start(connections[i / 2], 0), 10);
    }
    cr_expect_eq(nk_gauge_get(&metrics->waiting), 6);
    const struct work *order[] = {reads[0][0], reads[2][0], reads[1][0], reads[2][1],
                                  reads[0][1], reads[1][1], NULL};
    for (size_t i = 0; i < NK_COUNT_OF(order); i++) {
        cr_expect_eq(nk_budget_grant_output(budget), order[i], "grant %zu", i);
    }
    cr_expect_eq(used_bytes(), 60);
}

Test(accounts, a_connection_holds_only_as_much_output_as_remains_free)
{
    struct work *greedy = connect_as(ALICE, 1);
    struct work *unread = hold_output(greedy, LIMIT / 3);
    struct work *blocked = await_output(start(greedy, 0), 10);
    struct work *other = await_output(start(connect_as(ALICE, 1), 0), 10);
    cr_expect_eq(nk_budget_grant_output(budget), other);
    cr_expect_null(nk_budget_grant_output(budget));
    size_t wakeups = output_wakeups;
    nk_charge_close(&unread->charge);
    cr_expect_eq(output_wakeups, wakeups + 1);
    cr_expect_eq(nk_budget_grant_output(budget), blocked);
}

Test(accounts, many_connections_of_a_user_leave_half_of_the_budget_free)
{
    for (size_t i = 0; i < CONNECTIONS_MAX / 2; i++) {
        (void)await_output(start(connect_as(ALICE, 1), 0), MARGIN);
    }
    while (nk_budget_grant_output(budget) != NULL) {
    }
    cr_expect_eq(used_bytes(), LIMIT / 2);
    struct work *light = await_output(start(connect_as(BOB, 1), 0), MARGIN);
    cr_expect_eq(nk_budget_grant_output(budget), light);
    cr_expect_eq(reclaimed_count(), 0);
}

Test(accounts, stalled_output_does_not_block_the_other_connections_of_its_user)
{
    struct work *unread = hold_output(connect_as(ALICE, 1), LIMIT / 2);
    struct work *read = await_output(start(connect_as(ALICE, 1), 0), 10);
    cr_expect_null(nk_budget_grant_output(budget));
    stall(unread);
    cr_expect_eq(nk_budget_grant_output(budget), read);
    EXPECT_RECLAIMED(unread, 1);
}

Test(accounts, small_responses_do_not_starve_a_large_response)
{
    struct work *busy = connect_as(ALICE, 1);
    struct work *large = start(connect_as(ALICE, 1), 0);
    (void)start(busy, LIMIT / 2);
    struct work *small[3];
    for (size_t i = 0; i < NK_COUNT_OF(small); i++) {
        small[i] = hold_output(busy, 50);
    }
    (void)await_output(large, LIMIT / 2);
    for (size_t i = 0; i < NK_COUNT_OF(small); i++) {
        (void)await_output(start(busy, 0), 50);
        cr_expect_null(nk_budget_grant_output(budget));
        nk_charge_close(&small[i]->charge);
    }
    cr_expect_eq(nk_budget_grant_output(budget), large);
}

Test(accounts, waiting_requests_that_fill_the_budget_do_not_deadlock)
{
    struct work *connections[] = {connect_as(ALICE, 1), connect_as(ALICE, 1), connect_as(BOB, 1),
                                  connect_as(BOB, 1)};
    for (size_t i = 0; i < LIMIT / 10; i++) {
        (void)await_output(start(connections[i % NK_COUNT_OF(connections)], 10), MARGIN);
    }
    while (nk_gauge_get(&metrics->waiting) > 0) {
        struct work *granted[LIMIT / 10];
        size_t count = 0;
        for (struct work *work; (work = nk_budget_grant_output(budget)) != NULL;) {
            granted[count++] = work;
        }
        cr_assert_gt(count, 0, "the remaining requests wait forever");
        cr_assert_leq(used_bytes(), LIMIT + 2 * MARGIN);
        while (count > 0) {
            nk_charge_close(&granted[--count]->charge);
        }
    }
    cr_expect_eq(used_bytes(), 0);
}

Test(accounts, the_output_of_a_light_user_reclaims_instead_of_waiting)
{
    struct work *greedy = connect_as(ALICE, 1);
    (void)hold_output(greedy, LIMIT - 100);
    struct work *newest = await_output(start(greedy, 100), 10);
    struct work *light = connect_as(BOB, 1);
    for (size_t i = 0; i < 2; i++) {
        struct work *read = await_output(start(light, 0), 50);
        cr_expect_eq(nk_budget_grant_output(budget), read);
    }
    EXPECT_RECLAIMED(newest, 1);
    cr_expect_eq(nk_gauge_get(&metrics->waiting), 0);
}

Test(accounts, the_output_of_a_light_user_may_use_the_last_free_memory)
{
    (void)start(connect_as(ALICE, 1), LIMIT - 100);
    struct work *light = connect_as(BOB, 1);
    (void)hold_output(light, 50);
    struct work *read = await_output(start(light, 0), 10);
    cr_expect_eq(nk_budget_grant_output(budget), read);
    cr_expect_eq(reclaimed_count(), 0);
}

Test(accounts, probation_does_not_prevent_speculation)
{
    (void)connect_on_probation(2, LIMIT / 2);
    cr_expect_eq(nk_charge_speculate(&start(connect_as(ALICE, 1), 0)->charge, 10), 10);
}

Test(accounts, speculation_uses_at_most_half_of_the_budget)
{
    struct work *connection = connect_as(ALICE, 1);
    cr_expect_eq(nk_charge_speculate(&start(connection, 0)->charge, 10), 10);
    while (nk_charge_speculate(&start(connection, 0)->charge, LIMIT) > 0) {
    }
    cr_expect(used_bytes() > LIMIT / 4 && used_bytes() <= LIMIT / 2);
}

Test(accounts, shared_output_waits_unless_it_is_the_first_or_another_user_is_larger)
{
    struct work *watch = start(connect_as(ALICE, 1), 0);
    struct work *stalled = start(connect_as(ALICE, 1), 0);
    struct work *light = start(connect_as(BOB, 1), 0);
    struct work *shared = new_work();
    nk_charge_open_shared(&shared->charge, budget, ALICE);
    nk_charge_add(&shared->charge, LIMIT / 2);
    cr_expect(nk_charge_may_add_output(&watch->charge, LIMIT / 2 - 1, false));
    cr_expect_not(nk_charge_may_add_output(&watch->charge, LIMIT / 2, false));
    cr_expect(nk_charge_may_add_output(&watch->charge, LIMIT / 2, true));
    nk_charge_add(&shared->charge, LIMIT / 2 + MARGIN);
    cr_expect_not(nk_charge_may_add_output(&watch->charge, LIMIT, true));
    cr_expect(nk_charge_may_add_output(&light->charge, 0, false));
    stall(stalled);
    cr_expect(nk_charge_may_add_output(&watch->charge, LIMIT, true));
    EXPECT_RECLAIMED(stalled, 1);
}
