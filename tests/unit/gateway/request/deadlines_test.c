/* Tests which requests are rejected because they would miss their deadlines. */

#include <criterion/criterion.h>

#include "services/gateway/request/deadlines.h"

#define BUSY_COUNT ((size_t)32)
#define LATENCY_US ((uint64_t)10000)
#define LONG_US    (1000 * LATENCY_US)

enum { HEAVY, LIGHT, CONNECTION_COUNT = 128 };

static struct gateway_deadlines deadlines;
static struct gateway_request requests[1024];
static size_t request_count;
static uint64_t now_us;
static uint64_t user;

static void set_up(void)
{
    gateway_deadlines_init(&deadlines);
}

static void release(struct gateway_request *request, enum nk_err err)
{
    request->err = err;
    gateway_deadlines_release(&deadlines, request, now_us);
}

static void release_all(enum nk_err err)
{
    for (; request_count > 0; request_count--) {
        release(&requests[request_count - 1], err);
    }
}

static void tear_down(void)
{
    release_all(NK_CANCELLED);
    cr_expect_eq(deadlines.senders.count, 0);
    gateway_deadlines_deinit(&deadlines);
}

TestSuite(gateway_deadlines, .init = set_up, .fini = tear_down, .timeout = 20);

static bool starts(size_t connection, enum gateway_op op, uint64_t timeout_us)
{
    /* The module uses only the address of an account. */
    static max_align_t accounts[CONNECTION_COUNT];
    struct gateway_request *request = &requests[request_count++];
    *request = (struct gateway_request){.op = op,
                                        .caller.account = (void *)&accounts[connection],
                                        .caller.user = user,
                                        .submitted_us = now_us,
                                        .deadline_us = now_us + timeout_us};
    bool is_admitted = gateway_deadlines_admit(&deadlines, request, now_us);
    if (!is_admitted) {
        release(request, NK_BUSY);
    }
    return is_admitted;
}

static void start_puts(size_t count)
{
    for (size_t i = 0; i < count; i++) {
        cr_assert(starts(HEAVY, GATEWAY_OP_PUT, LONG_US));
    }
}

/* Completes enough puts with `err` after LATENCY_US for the averages to converge. */
static void complete_puts(enum nk_err err)
{
    for (size_t round = 0; round < 16; round++) {
        start_puts(BUSY_COUNT);
        now_us += LATENCY_US;
        release_all(err);
    }
}

Test(gateway_deadlines, short_deadlines_are_rejected_only_while_the_gateway_is_busy)
{
    complete_puts(NK_OK);
    start_puts(BUSY_COUNT - 1);
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, 1));
    cr_expect_not(starts(HEAVY, GATEWAY_OP_PUT, 5 * LATENCY_US));
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, 7 * LATENCY_US));
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, UINT64_MAX - now_us));
    for (size_t i = 0; i <= BUSY_COUNT; i++) {
        cr_expect(starts(HEAVY, GATEWAY_OP_GET, 1), "slow puts must not affect gets");
    }
}

Test(gateway_deadlines, a_light_connection_needs_less_time)
{
    complete_puts(NK_OK);
    start_puts(BUSY_COUNT);
    cr_expect(starts(LIGHT, GATEWAY_OP_PUT, 2 * LATENCY_US));
    cr_expect_not(starts(HEAVY, GATEWAY_OP_PUT, 2 * LATENCY_US));
    cr_expect_not(starts(LIGHT, GATEWAY_OP_PUT, LATENCY_US / 2));
}

Test(gateway_deadlines, many_lighter_connections_do_not_make_a_light_connection_heavy)
{
    complete_puts(NK_OK);
    for (size_t connection = LIGHT + 1; connection < CONNECTION_COUNT; connection++) {
        cr_assert(starts(connection, GATEWAY_OP_GET, LONG_US));
    }
    start_puts(500);
    for (size_t i = 0; i < 20; i++) {
        cr_expect(starts(LIGHT, GATEWAY_OP_PUT, 2 * LATENCY_US));
    }
}

Test(gateway_deadlines, the_queue_of_one_user_causes_no_rejections_for_another)
{
    complete_puts(NK_OK);
    for (size_t connection = LIGHT + 1; connection < CONNECTION_COUNT; connection++) {
        cr_assert(starts(connection, GATEWAY_OP_PUT, LONG_US));
    }
    user++;
    for (size_t i = 0; i < 2 * BUSY_COUNT; i++) {
        cr_expect(starts(LIGHT, GATEWAY_OP_PUT, LATENCY_US / 100));
    }
    user--;
    cr_expect_not(starts(HEAVY, GATEWAY_OP_PUT, 5 * LATENCY_US));
}

Test(gateway_deadlines, the_history_of_removed_users_does_not_accumulate)
{
    complete_puts(NK_OK);
    start_puts(BUSY_COUNT);
    for (user = 1; user < 5000; user++) {
        start_puts(1);
        release(&requests[--request_count], NK_OK);
    }
    cr_expect_leq(deadlines.users.count, 2048);
    user = 0;
    cr_expect_not(starts(HEAVY, GATEWAY_OP_PUT, LATENCY_US));
}

Test(gateway_deadlines, the_latency_of_a_long_queue_does_not_count_after_it_has_drained)
{
    start_puts(30 * BUSY_COUNT);
    now_us += LATENCY_US;
    for (size_t i = 0; i < request_count; i++) {
        release(&requests[i], NK_OK);
    }
    request_count = 0;
    start_puts(BUSY_COUNT);
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, LATENCY_US));
    start_puts(29 * BUSY_COUNT);
    cr_expect_not(starts(HEAVY, GATEWAY_OP_PUT, 5 * LATENCY_US));
}

Test(gateway_deadlines, timeouts_and_waiting_for_memory_do_not_cause_rejections)
{
    complete_puts(NK_TIMEOUT);
    start_puts(500);
    now_us += LATENCY_US;
    for (size_t i = 0; i < request_count; i++) {
        requests[i].partly_unavailable = i % 2 == 0;
        requests[i].memory_wait_us = i % 2 == 0 ? 0 : LATENCY_US;
    }
    release_all(NK_OK);
    start_puts(BUSY_COUNT);
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, 1));
}

Test(gateway_deadlines, puts_recover_from_a_stall_while_gets_keep_the_gateway_busy)
{
    complete_puts(NK_OK);
    for (size_t i = 0; i < BUSY_COUNT; i++) {
        cr_assert(starts(HEAVY, GATEWAY_OP_GET, LONG_US));
    }
    for (size_t i = 0; i < 500; i++) {
        (void)starts(HEAVY, GATEWAY_OP_PUT, 2 * LATENCY_US);
        now_us += LATENCY_US / 100;
        release(&requests[request_count - 1], NK_OK);
    }
    start_puts(BUSY_COUNT);
    cr_expect(starts(HEAVY, GATEWAY_OP_PUT, 2 * LATENCY_US));
}
