#include <criterion/criterion.h>

#include "services/admin/placement/downtime.h"
#include "services/admin/state/messages.h"

#define NODES         3
#define DEAD_AFTER_MS ((uint64_t)600000)
#define ROUND_MS      ((uint64_t)2000)

static struct downtime downtime;
static struct nk_store_record stores[NODES];
static struct planner_node nodes[NODES];
static bool confirmed[NODES];
static Norikv__Internal__V1__DowntimeList *saved;
static size_t node_count = NODES;
static uint64_t now_ms;
static uint64_t wall_ms;
static size_t save_count;

static void setup(void)
{
    for (size_t i = 0; i < NODES; i++) {
        stores[i] = (struct nk_store_record){.store = 100 + i, .state = NK_STORE_ACTIVE};
    }
    Norikv__Internal__V1__DowntimeList empty = NORIKV__INTERNAL__V1__DOWNTIME_LIST__INIT;
    saved = message_copy(&empty.base);
    wall_ms = 1000000000;
}

static void teardown(void)
{
    message_free(saved);
}

TestSuite(admin_downtime, .init = setup, .fini = teardown, .timeout = 10);

static void run_round(bool load)
{
    downtime_observe(&downtime, stores, nodes, confirmed, node_count, now_ms, DEAD_AFTER_MS);
    if (load) {
        downtime_load(&downtime, saved, wall_ms, DEAD_AFTER_MS);
    }
    save_count += downtime_save(&downtime, saved, wall_ms, DEAD_AFTER_MS);
    nodes[0].repairs_only = false;
    downtime_describe(&downtime, DEAD_AFTER_MS, nodes);
}

/* Sets the state of the first node, and observes it for `span_ms`. */
static void run(bool down, uint64_t span_ms)
{
    nodes[0].down = down;
    run_round(false);
    for (uint64_t ms = 0; ms < span_ms; ms += ROUND_MS) {
        now_ms += ROUND_MS;
        wall_ms += ROUND_MS;
        run_round(false);
    }
}

/* Starts a new admin process, with a new monotonic clock, `gap_ms` later. */
static void fail_over(uint64_t gap_ms)
{
    memset(&downtime, 0, sizeof downtime);
    now_ms = 1000;
    wall_ms += gap_ms;
    run_round(true);
}

static uint64_t down_ms(void)
{
    return DOWNTIME_NOW_MS - nodes[0].down_since_ms;
}

Test(admin_downtime, continues_across_failovers)
{
    for (size_t i = 0; i < 10; i++) {
        run(true, 44000);
        fail_over(6000);
    }
    cr_expect_eq(down_ms(), 500000);
}

Test(admin_downtime, unobserved_time_counts_for_at_most_a_minute)
{
    run(true, 30000);
    fail_over(86400000);
    cr_expect_eq(down_ms(), 90000);
}

Test(admin_downtime, outage_that_ended_during_a_failover_is_not_continued)
{
    run(true, 300000);
    nodes[0].down = false;
    fail_over(5000);
    run(false, 3600000);
    nodes[0].down = true;
    fail_over(5000);
    cr_expect_eq(down_ms(), 0);
}

Test(admin_downtime, outages_add_up_until_the_node_is_stable)
{
    for (size_t i = 0; i < 20; i++) {
        run(true, 30000);
        run(false, 10000);
        fail_over(2000);
    }
    cr_expect_eq(down_ms(), DEAD_AFTER_MS);
    cr_expect(nodes[0].repairs_only);
    run(false, 50000);
    cr_expect_eq(down_ms(), 0);
    cr_expect_not(nodes[0].repairs_only);
    fail_over(2000);
    cr_expect_eq(down_ms(), 0);
}

Test(admin_downtime, isolation_of_the_admin_process_is_not_held_against_the_nodes)
{
    nodes[1].down = true;
    run(true, 2 * DEAD_AFTER_MS);
    nodes[1].down = false;
    run(false, 0);
    cr_expect_eq(down_ms(), 0);
}

Test(admin_downtime, node_that_reconnects_late_after_an_isolation_is_not_dead)
{
    nodes[1].down = true;
    run(true, 2 * DEAD_AFTER_MS);
    cr_expect_eq(down_ms(), 0);
    nodes[1].down = false;
    run(true, 10000);
    cr_expect_eq(down_ms(), 10000);
}

Test(admin_downtime, confirmed_failure_of_most_nodes_is_counted)
{
    nodes[1].down = true;
    confirmed[0] = true;
    confirmed[1] = true;
    run(true, DEAD_AFTER_MS);
    cr_expect_eq(down_ms(), DEAD_AFTER_MS);
}

Test(admin_downtime, dead_nodes_do_not_indicate_isolation)
{
    nodes[1].down = true;
    run(false, DEAD_AFTER_MS);
    run(true, DEAD_AFTER_MS);
    cr_expect_eq(down_ms(), DEAD_AFTER_MS);
}

Test(admin_downtime, failure_of_half_of_the_nodes_is_counted)
{
    node_count = 2;
    run(true, DEAD_AFTER_MS);
    cr_expect_eq(down_ms(), DEAD_AFTER_MS);
}

Test(admin_downtime, nothing_is_saved_while_the_nodes_are_up_or_dead)
{
    run(false, DEAD_AFTER_MS);
    cr_expect_eq(save_count, 0);
    run(true, DEAD_AFTER_MS);
    save_count = 0;
    run(true, DEAD_AFTER_MS);
    cr_expect_eq(save_count, 0);
    fail_over(5000);
    cr_expect_geq(down_ms(), DEAD_AFTER_MS);
}
