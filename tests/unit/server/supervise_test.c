
#include <criterion/criterion.h>

#include <signal.h>

#include "common/base/backoff.h"
#include "common/base/units.h"
#include "services/server/supervise.h"

TestSuite(supervise, .timeout = 5);

#define START_MS ((uint64_t)1000)

static void expect_action(struct supervise *policy, uint64_t now_ms,
                          enum supervise_action_kind kind, enum supervise_child child)
{
    struct supervise_action action = supervise_next(policy, now_ms);
    cr_assert_eq(action.kind, kind, "at %llu: kind %d", (unsigned long long)now_ms, action.kind);
    cr_assert_eq(action.child, child, "at %llu: child %d", (unsigned long long)now_ms,
                 action.child);
}

/* Expects no action before `until_ms`, where UINT64_MAX means no deadline. */
static void expect_nothing_until(struct supervise *policy, uint64_t now_ms, uint64_t until_ms)
{
    struct supervise_action action = supervise_next(policy, now_ms);
    cr_assert_eq(action.kind, SUPERVISE_NOTHING, "at %llu: kind %d", (unsigned long long)now_ms,
                 action.kind);
    cr_assert_eq(action.next_ms, until_ms);
}

/* Starts all four child processes and marks them as ready at START_MS. */
static void bring_up(struct supervise *policy)
{
    supervise_init(policy, 0, START_MS);
    expect_action(policy, START_MS, SUPERVISE_START, SUPERVISE_GOSSIP);
    supervise_serving(policy, SUPERVISE_GOSSIP);
    expect_action(policy, START_MS, SUPERVISE_START, SUPERVISE_SHARDHOST);
    expect_action(policy, START_MS, SUPERVISE_START, SUPERVISE_GATEWAY);
    expect_action(policy, START_MS, SUPERVISE_START, SUPERVISE_ADMIN);
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        supervise_ready(policy, (enum supervise_child)i);
    }
    expect_nothing_until(policy, START_MS, UINT64_MAX);
}

/* ---- Starting ---- */

Test(supervise, starts_other_roles_after_gossip)
{
    struct supervise policy;
    supervise_init(&policy, 0, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_GOSSIP);
    expect_nothing_until(&policy, START_MS, UINT64_MAX);
    supervise_serving(&policy, SUPERVISE_GOSSIP);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_SHARDHOST);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_GATEWAY);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_ADMIN);
    expect_nothing_until(&policy, START_MS, UINT64_MAX);
}

Test(supervise, ready_only_while_all_children_are_ready)
{
    struct supervise policy;
    bring_up(&policy);
    cr_expect(supervise_all_ready(&policy));
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_ADMIN, 1, START_MS), SUPERVISE_RESTART);
    cr_expect_not(supervise_all_ready(&policy));
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_ADMIN);
    cr_expect_not(supervise_all_ready(&policy), "a restarted child is not ready yet");
    supervise_ready(&policy, SUPERVISE_ADMIN);
    cr_expect(supervise_all_ready(&policy));
}

/* ---- Restarting ---- */

Test(supervise, restarts_only_the_exited_child)
{
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        enum supervise_child child = (enum supervise_child)i;
        struct supervise policy;
        bring_up(&policy);
        cr_expect_eq(supervise_exited(&policy, child, 137, START_MS + 5), SUPERVISE_RESTART);
        expect_action(&policy, START_MS + 5, SUPERVISE_START, child);
        expect_nothing_until(&policy, START_MS + 5, UINT64_MAX);
    }
}

Test(supervise, backs_off_exponentially)
{
    static const uint64_t waits_ms[] = {0, 100, 200, 400, 800, 1600, 3200, 5000, 5000};
    struct supervise policy;
    bring_up(&policy);
    uint64_t now_ms = START_MS;
    for (size_t i = 0; i < NK_COUNT_OF(waits_ms); i++) {
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_SHARDHOST, 1, now_ms), SUPERVISE_RESTART);
        if (waits_ms[i] > 0) {
            expect_nothing_until(&policy, now_ms + waits_ms[i] - 1, now_ms + waits_ms[i]);
        }
        now_ms += waits_ms[i];
        expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_SHARDHOST);
    }
}

Test(supervise, resets_backoff_after_30_seconds)
{
    struct supervise policy;
    bring_up(&policy);
    uint64_t now_ms = START_MS;
    for (int i = 0; i < 4; i++) {
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_ADMIN, 1, now_ms), SUPERVISE_RESTART);
        now_ms = policy.children[SUPERVISE_ADMIN].due_ms;
        expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_ADMIN);
    }
    now_ms += NK_CALM_PERIOD_MS;
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_ADMIN, 1, now_ms), SUPERVISE_RESTART);
    expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_ADMIN);
}

Test(supervise, gossip_exit_does_not_block_other_restarts)
{
    struct supervise policy;
    bring_up(&policy);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GOSSIP, 1, START_MS), SUPERVISE_RESTART);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GATEWAY, 1, START_MS), SUPERVISE_RESTART);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_GOSSIP);
    expect_action(&policy, START_MS, SUPERVISE_START, SUPERVISE_GATEWAY);
}

/* ---- Giving up ---- */

Test(supervise, gives_up_after_five_failed_starts)
{
    struct supervise policy;
    supervise_init(&policy, 0, 0);
    uint64_t now_ms = 0;
    for (int i = 1; i < SUPERVISE_ATTEMPTS; i++) {
        expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_GOSSIP);
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_GOSSIP, 1, now_ms), SUPERVISE_RESTART);
        now_ms = policy.children[SUPERVISE_GOSSIP].due_ms;
    }
    expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_GOSSIP);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GOSSIP, 1, now_ms), SUPERVISE_GAVE_UP);
    expect_action(&policy, now_ms, SUPERVISE_DONE, SUPERVISE_GOSSIP);
    cr_expect_eq(policy.exit_code, SUPERVISE_EXIT_FAILURE);
}

Test(supervise, never_gives_up_on_child_that_was_ready)
{
    struct supervise policy;
    bring_up(&policy);
    uint64_t now_ms = START_MS;
    for (int i = 0; i < 100; i++) {
        cr_assert_eq(supervise_exited(&policy, SUPERVISE_GATEWAY, 1, now_ms), SUPERVISE_RESTART);
        now_ms = policy.children[SUPERVISE_GATEWAY].due_ms;
        expect_action(&policy, now_ms, SUPERVISE_START, SUPERVISE_GATEWAY);
    }
}

Test(supervise, config_error_stops_node_with_78)
{
    struct supervise policy;
    bring_up(&policy);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_SHARDHOST, 78, START_MS),
                 SUPERVISE_BAD_CONFIG);
    static const enum supervise_child order[] = {SUPERVISE_GATEWAY, SUPERVISE_ADMIN,
                                                 SUPERVISE_GOSSIP};
    for (size_t i = 0; i < NK_COUNT_OF(order); i++) {
        expect_action(&policy, START_MS, SUPERVISE_TERMINATE, order[i]);
        cr_expect_eq(supervise_exited(&policy, order[i], 0, START_MS), SUPERVISE_EXPECTED);
    }
    expect_action(&policy, START_MS, SUPERVISE_DONE, SUPERVISE_GOSSIP);
    cr_expect_eq(policy.exit_code, SUPERVISE_EXIT_CONFIG);
}

/* ---- Stopping ---- */

static const enum supervise_child stop_order[] = {SUPERVISE_GATEWAY, SUPERVISE_SHARDHOST,
                                                  SUPERVISE_ADMIN, SUPERVISE_GOSSIP};

Test(supervise, stops_children_sequentially)
{
    struct supervise policy;
    bring_up(&policy);
    supervise_stop(&policy, START_MS);
    uint64_t now_ms = START_MS;
    for (size_t i = 0; i < NK_COUNT_OF(stop_order); i++) {
        expect_action(&policy, now_ms, SUPERVISE_TERMINATE, stop_order[i]);
        cr_expect_eq(supervise_next(&policy, now_ms).kind, SUPERVISE_NOTHING);
        now_ms += 10;
        cr_expect_eq(supervise_exited(&policy, stop_order[i], 0, now_ms), SUPERVISE_EXPECTED);
    }
    expect_action(&policy, now_ms, SUPERVISE_DONE, SUPERVISE_GOSSIP);
    cr_expect_eq(policy.exit_code, 0);
}

Test(supervise, signals_next_child_after_four_seconds)
{
    struct supervise policy;
    bring_up(&policy);
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GATEWAY);
    expect_nothing_until(&policy, START_MS, START_MS + SUPERVISE_STOP_STEP_MS);
    expect_action(&policy, START_MS + SUPERVISE_STOP_STEP_MS, SUPERVISE_TERMINATE,
                  SUPERVISE_SHARDHOST);
    expect_nothing_until(&policy, START_MS + SUPERVISE_STOP_STEP_MS,
                         START_MS + 2 * SUPERVISE_STOP_STEP_MS);
}

Test(supervise, extends_timeout_by_gateway_stop_delay)
{
    enum { DELAY_MS = 20000 };
    struct supervise policy;
    bring_up(&policy);
    policy.delay_ms = DELAY_MS;
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GATEWAY);
    uint64_t next_ms = START_MS + DELAY_MS + SUPERVISE_STOP_STEP_MS;
    expect_nothing_until(&policy, START_MS, next_ms);
    expect_action(&policy, next_ms, SUPERVISE_TERMINATE, SUPERVISE_SHARDHOST);
    expect_nothing_until(&policy, next_ms, next_ms + SUPERVISE_STOP_STEP_MS);
}

Test(supervise, kills_remaining_children_after_ten_seconds)
{
    struct supervise policy;
    bring_up(&policy);
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GATEWAY);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GATEWAY, 0, START_MS), SUPERVISE_EXPECTED);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_SHARDHOST);
    uint64_t now_ms = START_MS + SUPERVISE_STOP_MS;
    expect_action(&policy, now_ms, SUPERVISE_KILL, SUPERVISE_GOSSIP);
    expect_action(&policy, now_ms, SUPERVISE_KILL, SUPERVISE_SHARDHOST);
    expect_action(&policy, now_ms, SUPERVISE_KILL, SUPERVISE_ADMIN);
    expect_nothing_until(&policy, now_ms, UINT64_MAX);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GOSSIP, 137, now_ms), SUPERVISE_EXPECTED);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_SHARDHOST, 137, now_ms), SUPERVISE_EXPECTED);
    expect_nothing_until(&policy, now_ms, UINT64_MAX);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_ADMIN, 137, now_ms), SUPERVISE_EXPECTED);
    expect_action(&policy, now_ms, SUPERVISE_DONE, SUPERVISE_GOSSIP);
    cr_expect_eq(policy.exit_code, SUPERVISE_EXIT_FAILURE, "the shutdown was not graceful");
}

Test(supervise, second_stop_kills_immediately)
{
    struct supervise policy;
    bring_up(&policy);
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GATEWAY);
    supervise_stop(&policy, START_MS + 1);
    for (size_t i = 0; i < SUPERVISE_CHILD_COUNT; i++) {
        expect_action(&policy, START_MS + 1, SUPERVISE_KILL, (enum supervise_child)i);
    }
    expect_nothing_until(&policy, START_MS + 1, UINT64_MAX);
}

Test(supervise, stop_before_start_starts_nothing)
{
    struct supervise policy;
    supervise_init(&policy, 0, START_MS);
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_DONE, SUPERVISE_GOSSIP);
    cr_expect_eq(policy.exit_code, 0);
}

Test(supervise, stop_cancels_pending_restart)
{
    struct supervise policy;
    bring_up(&policy);
    cr_expect_eq(supervise_exited(&policy, SUPERVISE_GATEWAY, 1, START_MS), SUPERVISE_RESTART);
    supervise_stop(&policy, START_MS);
    expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_SHARDHOST);
    expect_nothing_until(&policy, START_MS, START_MS + SUPERVISE_STOP_STEP_MS);
}

/* A child's exit code affects the server's exit status but not the shutdown order. */
Test(supervise, failure_during_shutdown_exits_with_1)
{
    static const struct {
        /* The gateway exits after it receives SIGTERM. The shardhost exits before the server
         * signals it, as happens when a service manager signals all processes at once. */
        int gateway;
        int shardhost;
        int exit_code;
    } cases[] = {
        {0, 0, 0},
        {0, 1, 1},
        {1, 0, 1},
        {78, 0, 1},
        /* The signals arrived before the child processes had set up signal handling. */
        {128 + SIGTERM, 128 + SIGINT, 0},
        {0, 128 + SIGHUP, 0},
        {0, 128 + SIGABRT, 1},
        {128 + SIGKILL, 0, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct supervise policy;
        bring_up(&policy);
        supervise_stop(&policy, START_MS);
        expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GATEWAY);
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_GATEWAY, cases[i].gateway, START_MS),
                     SUPERVISE_EXPECTED);
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_SHARDHOST, cases[i].shardhost, START_MS),
                     SUPERVISE_EXPECTED);
        expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_ADMIN);
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_ADMIN, 0, START_MS), SUPERVISE_EXPECTED);
        expect_action(&policy, START_MS, SUPERVISE_TERMINATE, SUPERVISE_GOSSIP);
        cr_expect_eq(supervise_exited(&policy, SUPERVISE_GOSSIP, 0, START_MS), SUPERVISE_EXPECTED);
        expect_action(&policy, START_MS, SUPERVISE_DONE, SUPERVISE_GOSSIP);
        cr_expect_eq(policy.exit_code, cases[i].exit_code, "case %zu", i);
    }
}

Test(supervise, aborts_on_exit_of_child_that_is_not_running, .signal = SIGABRT)
{
    struct supervise policy;
    supervise_init(&policy, 0, START_MS);
    (void)supervise_exited(&policy, SUPERVISE_ADMIN, 0, START_MS);
}
