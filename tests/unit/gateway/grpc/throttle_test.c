/* Tests the rules by which connections take turns and are paused. */

#include <criterion/criterion.h>

#include "services/gateway/grpc/compat/throttle.h"

static struct throttle throttle;
static struct throttle_connection first, second, light;
static bool sockets_have_data = true;
static uint64_t now_us = NK_US_PER_SEC;

static bool report_data(struct throttle_connection *connection)
{
    (void)connection;
    return sockets_have_data;
}

static void set_up(void)
{
    throttle_init(&throttle, report_data, 1);
    throttle_connection_init(&first);
    throttle_connection_init(&second);
    throttle_connection_init(&light);
}

TestSuite(gateway_throttle, .init = set_up, .timeout = 20);

static bool read_calls(struct throttle_connection *connection, size_t opened, size_t canceled)
{
    struct throttle_read read = {.opened = opened, .complete = opened, .canceled = canceled};
    return throttle_record_read(&throttle, connection, read, now_us);
}

static bool reject_calls(struct throttle_connection *connection, size_t count)
{
    bool paused = false;
    for (size_t i = 0; i < count; i++) {
        paused |= throttle_record_rejection(&throttle, connection, now_us);
    }
    return paused;
}

static uint64_t tick(void)
{
    return throttle_tick(&throttle, now_us);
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
    cr_assert_eq(tick(), UINT64_MAX);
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
    (void)throttle_record_read(&throttle, &first, headers, now_us);
    cr_expect_eq(first.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_pause_ends_the_turn_of_its_connection)
{
    for (int i = 1; i < THROTTLE_WASTEFUL_PERIODS; i++) {
        cr_assert_not(run_period(1000));
    }
    (void)read_calls(&first, 1000, 0);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    cr_assert_not(reject_calls(&first, 1000));
    now_us += THROTTLE_PERIOD_US - 1;
    (void)tick();
    cr_assert_eq(second.mode, THROTTLE_BLOCKED);
    now_us++;
    cr_assert(reject_calls(&first, 1));
    (void)tick();
    cr_expect_eq(second.mode, THROTTLE_READING);
}

Test(gateway_throttle, a_client_that_backs_off_after_rejections_is_not_paused)
{
    for (int i = 0; i < 3 * THROTTLE_WASTEFUL_PERIODS; i++) {
        cr_assert_not(run_period(1000));
        now_us += THROTTLE_IDLE_US;
    }
}

Test(gateway_throttle, a_connection_without_data_does_not_delay_the_next_turn)
{
    (void)read_calls(&first, THROTTLE_BURST_CALLS, 0);
    (void)read_calls(&second, THROTTLE_BURST_CALLS, 0);
    sockets_have_data = false;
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
    for (int round = 0; round < 3; round++) {
        for (int i = 1; i < THROTTLE_WASTEFUL_PERIODS; i++) {
            cr_assert_not(run_period(1000));
        }
        cr_assert_not(run_period(500));
    }
    for (int i = 0; i < THROTTLE_WASTEFUL_PERIODS; i++) {
        cr_assert_not(run_period(501));
    }
    cr_expect(run_period(501));
}

Test(gateway_throttle, harmless_cancellations_cause_no_pause)
{
    cr_expect_not(read_calls(&first, 100, 100), "the gateway as a whole wastes few calls");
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
