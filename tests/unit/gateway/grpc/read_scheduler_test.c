/* Tests the rules by which connections take turns and are paused. */

#include <criterion/criterion.h>

#include "services/gateway/grpc/transport/read_scheduler.h"

static struct read_scheduler_metrics metrics;
static struct read_scheduler scheduler;
static struct read_scheduler_connection first, second, light;
static size_t unread_bytes = NK_MIB;
static uint64_t now_us = NK_US_PER_SEC;

/* The time until the deadlines of rejected calls. */
static uint64_t remaining_us;

static size_t report_data(struct read_scheduler_connection *connection)
{
    (void)connection;
    return unread_bytes;
}

static void set_up(void)
{
    read_scheduler_init(&scheduler, report_data, &metrics, 1);
    read_scheduler_connection_init(&first);
    read_scheduler_connection_init(&second);
    read_scheduler_connection_init(&light);
}

TestSuite(read_scheduler, .init = set_up, .timeout = 20);

/* Returns whether the read started a pause. */
static bool read_calls(struct read_scheduler_connection *connection, size_t opened, size_t canceled)
{
    struct read_scheduler_read read = {.opened = opened, .complete = opened, .canceled = canceled};
    uint64_t pauses = nk_counter_get(&metrics.pauses);
    read_scheduler_record_read(&scheduler, connection, read, now_us);
    return nk_counter_get(&metrics.pauses) > pauses;
}

/* Returns whether the rejections started a pause. */
static bool reject_calls(struct read_scheduler_connection *connection, size_t count)
{
    uint64_t pauses = nk_counter_get(&metrics.pauses);
    for (size_t i = 0; i < count; i++) {
        read_scheduler_record_rejection(&scheduler, connection, now_us + remaining_us, now_us);
    }
    return nk_counter_get(&metrics.pauses) > pauses;
}

static uint64_t tick(void)
{
    return read_scheduler_tick(&scheduler, now_us);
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
    now_us += READ_SCHEDULER_PERIOD_US;
    return paused;
}

/* Runs periods until `first` is paused, and returns the number of periods before the pause. */
static int count_periods_until_pause(size_t rejected)
{
    int count = 0;
    while (!run_period(rejected)) {
        count++;
        cr_assert_leq(count, READ_SCHEDULER_WASTEFUL_PERIODS_MAX);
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
    cr_assert_eq(first.mode, READ_SCHEDULER_BLOCKED);
    now_us++;
    (void)tick();
    cr_assert_eq(first.mode, READ_SCHEDULER_DRAINING);
    cr_assert_not(read_calls(&first, 1000, 1000), "the expired backlog must not count");
    cr_assert_eq(finish_drain(), UINT64_MAX);
    cr_assert_eq(first.mode, READ_SCHEDULER_READING);
    return pause_us;
}

Test(read_scheduler, connections_with_bursts_take_turns)
{
    (void)read_calls(&first, READ_SCHEDULER_BURST_CALLS - 1, 0);
    (void)read_calls(&first, 1, 0);
    (void)read_calls(&second, READ_SCHEDULER_BURST_CALLS, 0);
    for (int round = 0; round < 4; round++) {
        struct read_scheduler_connection *current = round % 2 == 0 ? &first : &second;
        struct read_scheduler_connection *waiting = round % 2 == 0 ? &second : &first;
        (void)tick();
        cr_expect_neq(tick(), UINT64_MAX);
        (void)read_calls(&light, READ_SCHEDULER_BURST_CALLS - 1, 0);
        cr_expect_eq(light.mode, READ_SCHEDULER_READING);
        cr_expect_eq(current->mode, READ_SCHEDULER_READING);
        cr_expect_eq(waiting->mode, READ_SCHEDULER_BLOCKED);
        cr_expect_not(read_calls(current, READ_SCHEDULER_BURST_CALLS, 0));
    }
    cr_expect_eq(nk_counter_get(&metrics.turns), 4);
}

Test(read_scheduler, a_burst_is_blocked_until_its_calls_have_been_handled)
{
    (void)read_calls(&first, READ_SCHEDULER_BURST_CALLS, 0);
    cr_expect_eq(first.mode, READ_SCHEDULER_BLOCKED);
    (void)tick();
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_burst_of_incomplete_requests_is_not_blocked)
{
    struct read_scheduler_read headers = {.opened = READ_SCHEDULER_BURST_CALLS};
    read_scheduler_record_read(&scheduler, &first, headers, now_us);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_pause_ends_the_turn_of_its_connection)
{
    do {
        cr_assert_not(run_period(1000));
    } while (first.periods_until_pause > 2);
    (void)read_calls(&first, 1000, 0);
    cr_assert_eq(first.periods_until_pause, 1);
    (void)read_calls(&second, READ_SCHEDULER_BURST_CALLS, 0);
    cr_assert_not(reject_calls(&first, 1000));
    now_us += READ_SCHEDULER_PERIOD_US - 1;
    (void)tick();
    cr_assert_eq(second.mode, READ_SCHEDULER_BLOCKED);
    now_us++;
    cr_assert(reject_calls(&first, READ_SCHEDULER_TOTAL_WASTED_MIN));
    (void)tick();
    cr_expect_eq(second.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_client_that_backs_off_after_rejections_is_not_paused)
{
    for (int i = 0; i < 3 * READ_SCHEDULER_WASTEFUL_PERIODS_MAX; i++) {
        cr_assert_not(run_period(1000));
        now_us += READ_SCHEDULER_IDLE_US;
    }
}

Test(read_scheduler, a_connection_without_data_does_not_delay_the_next_turn)
{
    (void)read_calls(&first, READ_SCHEDULER_BURST_CALLS, 0);
    (void)read_calls(&second, READ_SCHEDULER_BURST_CALLS, 0);
    unread_bytes = 0;
    cr_expect_eq(tick(), UINT64_MAX);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
    cr_expect_eq(second.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_turn_ends_if_the_connection_is_not_read_or_is_closed)
{
    (void)read_calls(&first, READ_SCHEDULER_BURST_CALLS, 0);
    (void)read_calls(&second, READ_SCHEDULER_BURST_CALLS, 0);
    (void)read_calls(&light, READ_SCHEDULER_BURST_CALLS, 0);
    (void)tick();
    now_us += READ_SCHEDULER_PERIOD_US;
    (void)tick();
    cr_expect_eq(second.mode, READ_SCHEDULER_READING);
    cr_expect_eq(light.mode, READ_SCHEDULER_BLOCKED);
    read_scheduler_remove(&scheduler, &second);
    (void)tick();
    cr_expect_eq(light.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, only_a_sustained_majority_of_rejections_causes_a_pause)
{
    for (int round = 0; round < 20; round++) {
        for (int i = 1; i < READ_SCHEDULER_WASTEFUL_PERIODS_MIN; i++) {
            cr_assert_not(run_period(1000));
        }
        cr_assert_not(run_period(500));
    }
    cr_expect_geq(count_periods_until_pause(501), READ_SCHEDULER_WASTEFUL_PERIODS_MIN);
}

Test(read_scheduler, equally_wasteful_connections_are_paused_at_different_times)
{
    int shortest = READ_SCHEDULER_WASTEFUL_PERIODS_MAX;
    int longest = 0;
    for (int i = 0; i < 100; i++) {
        read_scheduler_remove(&scheduler, &first);
        read_scheduler_connection_init(&first);
        int count = count_periods_until_pause(1000);
        shortest = count < shortest ? count : shortest;
        longest = count > longest ? count : longest;
    }
    cr_expect_eq(shortest, READ_SCHEDULER_WASTEFUL_PERIODS_MIN);
    cr_expect_eq(longest, READ_SCHEDULER_WASTEFUL_PERIODS_MAX);
}

Test(read_scheduler, a_connection_is_not_paused_while_it_catches_up)
{
    for (int i = 0; i < 5 * READ_SCHEDULER_WASTEFUL_PERIODS_MAX; i++) {
        remaining_us += READ_SCHEDULER_PROGRESS_US;
        cr_assert_not(run_period(1000));
    }
    cr_expect_geq(count_periods_until_pause(1000), READ_SCHEDULER_WASTEFUL_PERIODS_MIN);
}

Test(read_scheduler, slow_progress_does_not_prevent_a_pause)
{
    for (int i = 0; !run_period(1000); i++) {
        cr_assert_lt(i, READ_SCHEDULER_WASTEFUL_PERIODS_MAX);
        remaining_us += READ_SCHEDULER_PROGRESS_US - 1;
    }
}

Test(read_scheduler, progress_cancels_a_pause_that_was_due_before_the_overload)
{
    for (int i = 0; i < 3 * READ_SCHEDULER_WASTEFUL_PERIODS_MAX; i++) {
        remaining_us +=
            i < 2 * READ_SCHEDULER_WASTEFUL_PERIODS_MAX ? 0 : READ_SCHEDULER_PROGRESS_US;
        cr_assert_not(read_calls(&first, 100, 0) || reject_calls(&first, 100));
        now_us += READ_SCHEDULER_PERIOD_US;
    }
    cr_expect_not(run_period(1000));
}

Test(read_scheduler, a_pause_is_extended_a_limited_number_of_times_during_an_overload)
{
    for (uint64_t pauses = 1; pauses <= 2; pauses++) {
        cr_assert(read_calls(&first, 1000, 1000));
        for (int i = 0; i <= READ_SCHEDULER_EXTENSIONS_MAX; i++) {
            now_us = tick();
            cr_assert_eq(first.mode, READ_SCHEDULER_BLOCKED);
            cr_assert_not(reject_calls(&second, READ_SCHEDULER_TOTAL_WASTED_MIN));
        }
        (void)tick();
        cr_assert_eq(first.mode, READ_SCHEDULER_DRAINING);
        cr_assert_not(read_calls(&first, 0, 0));
        (void)finish_drain();
        cr_expect_eq(nk_counter_get(&metrics.pauses), pauses);
    }
}

Test(read_scheduler, pauses_end_one_period_apart_after_an_overload)
{
    cr_assert(read_calls(&first, 1000, 1000));
    cr_assert(read_calls(&second, 1000, 1000));
    now_us += READ_SCHEDULER_BACKOFF_US_MIN;
    (void)tick();
    cr_assert_eq(first.mode, READ_SCHEDULER_DRAINING);
    cr_assert_not(read_calls(&first, 1000, 1000));
    cr_assert_eq(finish_drain(), now_us + READ_SCHEDULER_PERIOD_US);
    cr_assert_eq(second.mode, READ_SCHEDULER_BLOCKED);
    now_us += READ_SCHEDULER_PERIOD_US;
    (void)tick();
    cr_expect_eq(second.mode, READ_SCHEDULER_DRAINING);
}

Test(read_scheduler, a_paused_connection_without_data_does_not_delay_the_end_of_other_pauses)
{
    cr_assert(read_calls(&first, 1000, 1000));
    cr_assert(read_calls(&second, 1000, 1000));
    (void)tick();
    now_us += READ_SCHEDULER_BACKOFF_US_MIN;
    cr_expect_eq(finish_drain(), UINT64_MAX);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
    cr_expect_eq(second.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_draining_connection_gets_one_short_read_per_tick)
{
    cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), SIZE_MAX);
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), 0);
    for (int i = 0; i < 3; i++) {
        (void)tick();
        cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), READ_SCHEDULER_DRAIN_BYTES);
        cr_expect_not(read_calls(&first, 200, 200));
        cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), 0);
    }
    (void)finish_drain();
    cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), SIZE_MAX);
}

/* Pauses `first`, and drains a backlog that never ends. Returns the number of reads. */
static int drain_endless_backlog(size_t opened, size_t canceled)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    int count = 0;
    for ((void)tick(); first.mode == READ_SCHEDULER_DRAINING; (void)tick()) {
        cr_assert_leq(++count, READ_SCHEDULER_DRAIN_READS_MAX);
        cr_assert_not(read_calls(&first, opened, canceled));

        /* TLS reports each read a second time after decrypting it. */
        cr_assert_not(read_calls(&first, 0, 0));
        now_us += READ_SCHEDULER_IDLE_US;
    }
    return count;
}

Test(read_scheduler, a_long_backlog_of_canceled_calls_closes_the_connection)
{
    cr_expect_eq(drain_endless_backlog(256, 256), READ_SCHEDULER_DRAIN_CANCELED_MAX / 256);
    cr_expect_eq(first.mode, READ_SCHEDULER_CLOSING);
    cr_expect_eq(read_scheduler_read_limit(&scheduler, &first), 0);
    read_scheduler_connection_init(&first);
    cr_expect_eq(drain_endless_backlog(10, 10), READ_SCHEDULER_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, READ_SCHEDULER_CLOSING);
}

Test(read_scheduler, a_long_backlog_of_live_calls_is_read_normally_and_keeps_the_backoff)
{
    cr_expect_eq(drain_endless_backlog(20, 10), READ_SCHEDULER_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
    cr_assert(read_calls(&first, 1000, 1000));
    cr_expect_eq(first.backoff_us, 2 * READ_SCHEDULER_BACKOFF_US_MIN);
}

Test(read_scheduler, a_few_canceled_calls_before_a_large_request_do_not_close_the_connection)
{
    cr_expect_eq(drain_endless_backlog(1, 1), READ_SCHEDULER_DRAIN_READS_MAX);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_trickle_of_new_calls_does_not_prolong_a_drain)
{
    unread_bytes = READ_SCHEDULER_DRAIN_BYTES;
    cr_expect_eq(drain_endless_backlog(200, 200), 1);
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_drain_ends_if_the_connection_is_not_read)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    (void)tick();
    (void)read_calls(&second, READ_SCHEDULER_BURST_CALLS, 0);
    now_us += READ_SCHEDULER_PERIOD_US;
    for (int i = 0; i < READ_SCHEDULER_DRAIN_IDLE_TICKS; i++) {
        cr_assert_eq(first.mode, READ_SCHEDULER_DRAINING);
        (void)tick();
    }
    cr_expect_eq(first.mode, READ_SCHEDULER_READING);
    cr_expect_eq(second.mode, READ_SCHEDULER_READING);
}

Test(read_scheduler, a_drain_continues_if_the_socket_is_refilled)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    unread_bytes = READ_SCHEDULER_DRAIN_BYTES;
    (void)tick();
    cr_assert_not(read_calls(&first, 200, 200));
    unread_bytes = READ_SCHEDULER_DRAIN_BYTES + 1;
    (void)tick();
    cr_expect_eq(first.mode, READ_SCHEDULER_DRAINING);
}

Test(read_scheduler, a_drain_includes_the_last_part_of_a_long_backlog)
{
    cr_assert(read_calls(&first, 1000, 1000));
    now_us = tick();
    (void)tick();
    cr_assert_not(read_calls(&first, 200, 200));
    unread_bytes = READ_SCHEDULER_DRAIN_BYTES;
    (void)tick();
    cr_expect_eq(first.mode, READ_SCHEDULER_DRAINING);
}

Test(read_scheduler, harmless_cancellations_cause_no_pause)
{
    cr_expect_not(read_calls(&first, 255, 255), "the gateway as a whole wastes few calls");
    cr_expect_not(read_calls(&second, 0, 10000), "the client has stopped sending");
    cr_expect_not(read_calls(&light, READ_SCHEDULER_WASTED_MIN - 1, READ_SCHEDULER_WASTED_MIN - 1));
    now_us += READ_SCHEDULER_PERIOD_US;
    cr_expect_not(read_calls(&first, 1000, 500), "the client hedges every call");
    now_us += 10 * NK_US_PER_SEC;
    cr_expect_not(read_calls(&second, 100, 100), "earlier waste has been forgotten");
}

Test(read_scheduler, pauses_grow_until_the_client_recovers)
{
    cr_expect_leq(pause_and_resume(), READ_SCHEDULER_BACKOFF_US_MIN);
    uint64_t pause_us = 0;
    for (int i = 0; i < 10; i++) {
        pause_us = pause_and_resume();
        cr_expect_leq(pause_us, READ_SCHEDULER_BACKOFF_US_MAX);
    }
    cr_expect_geq(pause_us, READ_SCHEDULER_BACKOFF_US_MAX / 2);
    for (int i = 0; i < 10; i++) {
        cr_assert_not(run_period(0));
    }
    cr_expect_leq(pause_and_resume(), READ_SCHEDULER_BACKOFF_US_MIN);
}
