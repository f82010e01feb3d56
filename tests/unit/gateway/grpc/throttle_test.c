/* Tests the rules by which connections take turns and are paused. */

#include <criterion/criterion.h>

#include "services/gateway/grpc/compat/throttle.h"

static struct throttle throttle;
static struct throttle_connection first, second, light;
static size_t unread_bytes = NK_MIB;
static uint64_t now_us = NK_US_PER_SEC;

/* The time until the deadlines of rejected calls. */
static uint64_t remaining_us;

static size_t report_data(struct throttle_connection *connection)
{
    (void)connection;
    return unread_bytes;
}

static void set_up(void)
{
    throttle_init(&throttle, report_data, 1);
    throttle_connection_init(&first);
    throttle_connection_init(&second);
    throttle_connection_init(&light);
}

TestSuite(gateway_throttle, .init = set_up, .timeout = 20);

/* Returns whether the read started a pause. */
static bool read_calls(struct throttle_connection *connection, size_t opened, size_t canceled)
{
    struct throttle_read read = {.opened = opened, .complete = opened, .canceled = canceled};
    uint64_t pauses = nk_counter_get(&throttle.pauses);
    throttle_record_read(&throttle, connection, read, now_us);
    return nk_counter_get(&throttle.pauses) > pauses;
}

/* Returns whether the rejections started a pause. */
static bool reject_calls(struct throttle_connection *connection, size_t count)
{
    uint64_t pauses = nk_counter_get(&throttle.pauses);
    for (size_t i = 0; i < count; i++) {
        throttle_record_rejection(&throttle, connection, now_us + remaining_us, now_us);
    }
    return nk_counter_get(&throttle.pauses) > pauses;
}

static uint64_t tick(void)
{
    return throttle_tick(&throttle, now_us);
}

/* Runs a tick at which the draining connection has no more data. */
static uint64_t finish_drain(void)
{
    unread_bytes = 0;
    uint64_t next_us = tick();
    unread_bytes = NK_MIB;
    return next_us;
}

/* Runs one period in which `first` opens 1,000 calls. Returns whether it was paused. */
static bool run_period(size_t rejected)
{
    bool paused = read_calls(&first, 1000, 0);
    paused |= reject_calls(&first, rejected);
    (void)tick();
    now_us += THROTTLE_PERIOD_US;
    return paused;
}

/* Runs periods until `first` is paused, and returns the number of periods before the pause. */
static int count_periods_until_pause(size_t rejected)
{
    int count = 0;
    while (!run_period(rejected)) {
        count++;
        cr_assert_leq(count, THROTTLE_WASTEFUL_PERIODS_MAX);
    }
    return count;
}

/* Pauses `first`, waits until it is read normally again, and returns the length of the pause. */
static uint64_t pause_and_resume(void)
{
    cr_assert(read_calls(&first, 1000, 1000));
    uint64_t pause_us = tick() - now_us;
    now_us += pause_us - 1;
    (void)tick();
    cr_assert_eq(first.mode, THROTTLE_BLOCKED);
    now_us++;
    (void)tick();
    cr_assert_eq(first.mode, THROTTLE_DRAINING);
    cr_assert_not(read_calls(&first, 1000, 1000), "the expired backlog must not count");
    cr_assert_eq(finish_drain(), UINT64_MAX);
    cr_assert_eq(first.mode, THROTTLE_READING);
    return pause_us;
}

Test(gateway_throttle, connections_with_bursts_take_turns)
{
    (void)read_calls(&first, THROTTLE_BURST_CALLS - 1, 0);
    (void)read_calls(&first, 1, 0);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    for (int round = 0; round < 4; round++) {
        struct throttle_connection *current = round % 2 == 0 ? &first : &second;
        struct throttle_connection *waiting = round % 2 == 0 ? &second : &first;
        (void)tick();
        cr_expect_neq(tick(), UINT64_MAX);
        (void)read_calls(&light, THROTTLE_BURST_CALLS - 1, 0);
        cr_expect_eq(light.mode, THROTTLE_READING);
        cr_expect_eq(current->mode, THROTTLE_READING);
        cr_expect_eq(waiting->mode, THROTTLE_BLOCKED);
        cr_expect_not(read_calls(current, THROTTLE_BURST_CALLS, 0));
    }
    cr_expect_eq(nk_counter_get(&throttle.turns), 4);
}

Test(gateway_throttle, a_burst_is_blocked_until_its_calls_have_been_handled)
{
    (void)read_calls(&first, THROTTLE_BURST_CALLS, 0);
    cr_expect_eq(first.mode, THROTTLE_BLOCKED);
    (void)tick();
    cr_expect_eq(first.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_burst_of_incomplete_requests_is_not_blocked)
{
    struct throttle_read headers = {.opened = THROTTLE_BURST_CALLS};
    throttle_record_read(&throttle, &first, headers, now_us);
    cr_expect_eq(first.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_pause_ends_the_turn_of_its_connection)
{
    do {
        cr_assert_not(run_period(1000));
    } while (first.periods_until_pause > 2);
    (void)read_calls(&first, 1000, 0);
    cr_assert_eq(first.periods_until_pause, 1);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    cr_assert_not(reject_calls(&first, 1000));
    now_us += THROTTLE_PERIOD_US - 1;
    (void)tick();
    cr_assert_eq(second.mode, THROTTLE_BLOCKED);
    now_us++;
    cr_assert(reject_calls(&first, THROTTLE_TOTAL_WASTED_MIN));
    (void)tick();
    cr_expect_eq(second.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_client_that_backs_off_after_rejections_is_not_paused)
{
    for (int i = 0; i < 3 * THROTTLE_WASTEFUL_PERIODS_MAX; i++) {
        cr_assert_not(run_period(1000));
        now_us += THROTTLE_IDLE_US;
    }
}

Test(gateway_throttle, a_connection_without_data_does_not_delay_the_next_turn)
{
    (void)read_calls(&first, THROTTLE_BURST_CALLS, 0);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    unread_bytes = 0;
    cr_expect_eq(tick(), UINT64_MAX);
    cr_expect_eq(first.mode, THROTTLE_READING);
    cr_expect_eq(second.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_turn_ends_if_the_connection_is_not_read_or_is_closed)
{
    (void)read_calls(&first, THROTTLE_BURST_CALLS, 0);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    (void)read_calls(&light, THROTTLE_BURST_CALLS, 0);
    (void)tick();
    now_us += THROTTLE_PERIOD_US;
    (void)tick();
    cr_expect_eq(second.mode, THROTTLE_READING);
    cr_expect_eq(light.mode, THROTTLE_BLOCKED);
    throttle_remove(&throttle, &second);
    (void)tick();
    cr_expect_eq(light.mode, THROTTLE_READING);
}

Test(gateway_throttle, only_a_sustained_majority_of_rejections_causes_a_pause)
{
    for (int round = 0; round < 20; round++) {
        for (int i = 1; i < THROTTLE_WASTEFUL_PERIODS_MIN; i++) {
            cr_assert_not(run_period(1000));
        }
        cr_assert_not(run_period(500));
    }
    cr_expect_geq(count_periods_until_pause(501), THROTTLE_WASTEFUL_PERIODS_MIN);
}

Test(gateway_throttle, equally_wasteful_connections_are_paused_at_different_times)
{
    int shortest = THROTTLE_WASTEFUL_PERIODS_MAX;
    int longest = 0;
    for (int i = 0; i < 100; i++) {
        throttle_remove(&throttle, &first);
        throttle_connection_init(&first);
        int count = count_periods_until_pause(1000);
        shortest = count < shortest ? count : shortest;
        longest = count > longest ? count : longest;
    }
    cr_expect_eq(shortest, THROTTLE_WASTEFUL_PERIODS_MIN);
    cr_expect_eq(longest, THROTTLE_WASTEFUL_PERIODS_MAX);
}

Test(gateway_throttle, a_connection_is_not_paused_while_it_catches_up)
{
    for (int i = 0; i < 5 * THROTTLE_WASTEFUL_PERIODS_MAX; i++) {
        remaining_us += THROTTLE_PROGRESS_US;
        cr_assert_not(run_period(1000));
    }
    cr_expect_geq(count_periods_until_pause(1000), THROTTLE_WASTEFUL_PERIODS_MIN);
}

Test(gateway_throttle, slow_progress_does_not_prevent_a_pause)
{
    for (int i = 0; !run_period(1000); i++) {
        cr_assert_lt(i, THROTTLE_WASTEFUL_PERIODS_MAX);
        remaining_us += THROTTLE_PROGRESS_US - 1;
    }
}

Test(gateway_throttle, progress_cancels_a_pause_that_was_due_before_the_overload)
{
    for (int i = 0; i < 3 * THROTTLE_WASTEFUL_PERIODS_MAX; i++) {
        remaining_us += i < 2 * THROTTLE_WASTEFUL_PERIODS_MAX ? 0 : THROTTLE_PROGRESS_US;
        cr_assert_not(read_calls(&first, 100, 0) || reject_calls(&first, 100));
        now_us += THROTTLE_PERIOD_US;
    }
    cr_expect_not(run_period(1000));
}

Test(gateway_throttle, a_pause_is_extended_a_limited_number_of_times_during_an_overload)
{
    for (uint64_t pauses = 1; pauses <= 2; pauses++) {
        cr_assert(read_calls(&first, 1000, 1000));
        for (int i = 0; i <= THROTTLE_EXTENSIONS_MAX; i++) {
            now_us = tick();
            cr_assert_eq(first.mode, THROTTLE_BLOCKED);
            cr_assert_not(reject_calls(&second, THROTTLE_TOTAL_WASTED_MIN));
        }
        (void)tick();
        cr_assert_eq(first.mode, THROTTLE_DRAINING);
        cr_assert_not(read_calls(&first, 0, 0));
        (void)finish_drain();
        cr_expect_eq(nk_counter_get(&throttle.pauses), pauses);
    }
}

Test(gateway_throttle, pauses_end_one_period_apart_after_an_overload)
{
    cr_assert(read_calls(&first, 1000, 1000));
    cr_assert(read_calls(&second, 1000, 1000));
    now_us += THROTTLE_BACKOFF_US_MIN;
    (void)tick();
    cr_assert_eq(first.mode, THROTTLE_DRAINING);
    cr_assert_not(read_calls(&first, 1000, 1000));
    cr_assert_eq(finish_drain(), now_us + THROTTLE_PERIOD_US);
    cr_assert_eq(second.mode, THROTTLE_BLOCKED);
    now_us += THROTTLE_PERIOD_US;
    (void)tick();
    cr_expect_eq(second.mode, THROTTLE_DRAINING);
}

Test(gateway_throttle, a_paused_connection_without_data_does_not_delay_the_end_of_other_pauses)
{
    cr_assert(read_calls(&first, 1000, 1000));
    cr_assert(read_calls(&second, 1000, 1000));
    (void)tick();
    now_us += THROTTLE_BACKOFF_US_MIN;
    cr_expect_eq(finish_drain(), UINT64_MAX);
    cr_expect_eq(first.mode, THROTTLE_READING);
    cr_expect_eq(second.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_draining_connection_gets_one_short_read_per_tick)
{
    cr_expect_eq(throttle_read_limit(&throttle, &first), SIZE_MAX);
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    cr_expect_eq(throttle_read_limit(&throttle, &first), 0);
    for (int i = 0; i < 3; i++) {
        (void)tick();
        cr_expect_eq(throttle_read_limit(&throttle, &first), THROTTLE_DRAIN_BYTES);
        cr_expect_not(read_calls(&first, 200, 200));
        cr_expect_eq(throttle_read_limit(&throttle, &first), 0);
    }
    (void)finish_drain();
    cr_expect_eq(throttle_read_limit(&throttle, &first), SIZE_MAX);
}

/* Pauses `first`, and drains a backlog that never ends. Returns the number of reads. */
static int drain_endless_backlog(size_t opened, size_t canceled)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    int count = 0;
    for ((void)tick(); first.mode == THROTTLE_DRAINING; (void)tick()) {
        cr_assert_leq(++count, THROTTLE_DRAIN_READS_MAX);
        cr_assert_not(read_calls(&first, opened, canceled));

        /* TLS reports each read a second time after decrypting it. */
        cr_assert_not(read_calls(&first, 0, 0));
        now_us += THROTTLE_IDLE_US;
    }
    return count;
}

Test(gateway_throttle, a_long_backlog_of_canceled_calls_closes_the_connection)
{
    cr_expect_eq(drain_endless_backlog(256, 256), THROTTLE_DRAIN_CANCELED_MAX / 256);
    cr_expect_eq(first.mode, THROTTLE_CLOSING);
    cr_expect_eq(throttle_read_limit(&throttle, &first), 0);
    throttle_connection_init(&first);
    cr_expect_eq(drain_endless_backlog(10, 10), THROTTLE_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, THROTTLE_CLOSING);
}

Test(gateway_throttle, a_long_backlog_of_live_calls_is_read_normally_and_keeps_the_backoff)
{
    cr_expect_eq(drain_endless_backlog(20, 10), THROTTLE_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, THROTTLE_READING);
    cr_assert(read_calls(&first, 1000, 1000));
    cr_expect_eq(first.backoff_us, 2 * THROTTLE_BACKOFF_US_MIN);
}

Test(gateway_throttle, a_few_canceled_calls_before_a_large_request_do_not_close_the_connection)
{
    cr_expect_eq(drain_endless_backlog(1, 1), THROTTLE_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_trickle_of_new_calls_does_not_prolong_a_drain)
{
    unread_bytes = THROTTLE_DRAIN_BYTES;
    cr_expect_eq(drain_endless_backlog(200, 200), 1);
    cr_expect_eq(first.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_drain_ends_if_the_connection_is_not_read)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    (void)tick();
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    now_us += THROTTLE_PERIOD_US;
    for (int i = 0; i < THROTTLE_DRAIN_IDLE_TICKS; i++) {
        cr_assert_eq(first.mode, THROTTLE_DRAINING);
        (void)tick();
    }
    cr_expect_eq(first.mode, THROTTLE_READING);
    cr_expect_eq(second.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_drain_continues_if_the_socket_is_refilled)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    unread_bytes = THROTTLE_DRAIN_BYTES;
    (void)tick();
    cr_assert_not(read_calls(&first, 200, 200));
    unread_bytes = THROTTLE_DRAIN_BYTES + 1;
    (void)tick();
    cr_expect_eq(first.mode, THROTTLE_DRAINING);
}

Test(gateway_throttle, a_drain_includes_the_last_part_of_a_long_backlog)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    (void)tick();
    cr_assert_not(read_calls(&first, 200, 200));
    unread_bytes = THROTTLE_DRAIN_BYTES;
    (void)tick();
    cr_expect_eq(first.mode, THROTTLE_DRAINING);
}

Test(gateway_throttle, harmless_cancellations_cause_no_pause)
{
    cr_expect_not(read_calls(&first, 255, 255), "the gateway as a whole wastes few calls");
    cr_expect_not(read_calls(&second, 0, 10000), "the client has stopped sending");
    cr_expect_not(read_calls(&light, THROTTLE_WASTED_MIN - 1, THROTTLE_WASTED_MIN - 1));
    now_us += THROTTLE_PERIOD_US;
    cr_expect_not(read_calls(&first, 1000, 500), "the client hedges every call");
    now_us += 10 * NK_US_PER_SEC;
    cr_expect_not(read_calls(&second, 100, 100), "earlier waste has been forgotten");
}

Test(gateway_throttle, pauses_grow_until_the_client_recovers)
{
    cr_expect_leq(pause_and_resume(), THROTTLE_BACKOFF_US_MIN);
    uint64_t pause_us = 0;
    for (int i = 0; i < 10; i++) {
        pause_us = pause_and_resume();
        cr_expect_leq(pause_us, THROTTLE_BACKOFF_US_MAX);
    }
    cr_expect_geq(pause_us, THROTTLE_BACKOFF_US_MAX / 2);
    for (int i = 0; i < 10; i++) {
        cr_assert_not(run_period(0));
    }
    cr_expect_leq(pause_and_resume(), THROTTLE_BACKOFF_US_MIN);
}
