/* Tests the rules by which requests start, wait or are rejected. */

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/admission.h"

#define CAPACITY   ((size_t)16384)
#define LATENCY_US ((uint64_t)10000)
#define LONG_US    (1000 * LATENCY_US)

enum { HEAVY_PORT = 1, LIGHT_PORT = 2 };

static struct gateway_admission admission;
static struct gateway_admission_ticket tickets[16384];
static struct gateway_request requests[NK_COUNT_OF(tickets)];
static size_t ticket_count;
static enum gateway_admission_decision last_decision;
static uint64_t now_us;

static void record_decision(struct gateway_admission_ticket *ticket,
                            enum gateway_admission_decision decision)
{
    cr_assert_eq(ticket->state == ADMISSION_RUNNING, decision == ADMISSION_START);
    last_decision = decision;
}

static void set_up(void)
{
    const struct gateway_admission_limits limits = {CAPACITY, NK_GATEWAY_CALLS_MAX / 2,
                                                    NK_GATEWAY_INFLIGHT_BYTES_MAX};
    gateway_admission_init(&admission, limits, record_decision);
}

static void release_all(enum nk_err err)
{
    for (size_t i = 0; i < ticket_count; i++) {
        gateway_admission_release(&admission, &tickets[i], err, now_us);
    }
    ticket_count = 0;
}

static void tear_down(void)
{
    release_all(NK_CANCELLED);
    gateway_admission_deinit(&admission);
}

TestSuite(gateway_admission, .init = set_up, .fini = tear_down, .timeout = 20);

static struct gateway_admission_ticket *request(uint16_t port, enum gateway_op op,
                                                struct nk_bytes message, uint64_t timeout_us)
{
    struct gateway_request *stored = &requests[ticket_count];
    *stored = (struct gateway_request){.op = op,
                                       .caller.address.port = port,
                                       .message = message,
                                       .deadline_us = now_us + timeout_us};
    struct gateway_admission_ticket *ticket = &tickets[ticket_count++];
    gateway_admission_request(&admission, ticket, stored, now_us);
    return ticket;
}

static bool starts(uint16_t port, enum gateway_op op, uint64_t timeout_us)
{
    return request(port, op, (struct nk_bytes){0}, timeout_us)->state == ADMISSION_RUNNING;
}

static struct gateway_admission_ticket *request_batch(uint16_t port, size_t op_count,
                                                      uint64_t timeout_us)
{
    static uint8_t empty_ops[2 * NK_BATCH_OPS_MAX];
    for (size_t i = 0; i < op_count; i++) {
        empty_ops[2 * i] = 0x0A;
    }
    return request(port, GATEWAY_OP_BATCH, nk_bytes_of(empty_ops, 2 * op_count), timeout_us);
}

static void start_puts(size_t count)
{
    for (size_t i = 0; i < count; i++) {
        cr_assert(starts(HEAVY_PORT, GATEWAY_OP_PUT, LONG_US));
    }
}

/* Completes enough puts with `err` after LATENCY_US for the average to converge. */
static void complete_puts(enum nk_err err)
{
    start_puts(500);
    now_us += LATENCY_US;
    release_all(err);
}

Test(gateway_admission, short_deadlines_are_rejected_only_while_the_gateway_is_busy)
{
    complete_puts(NK_OK);
    start_puts(ADMISSION_BUSY_COUNT - 1);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, 1));
    cr_expect_not(starts(HEAVY_PORT, GATEWAY_OP_PUT, 5 * LATENCY_US));
    cr_expect_eq(last_decision, ADMISSION_REJECT_DEADLINE);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, 7 * LATENCY_US));
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, UINT64_MAX - now_us));
    for (size_t i = 0; i <= ADMISSION_BUSY_COUNT; i++) {
        cr_expect(starts(HEAVY_PORT, GATEWAY_OP_GET, 1), "slow puts must not affect gets");
    }
}

Test(gateway_admission, a_light_connection_needs_less_time)
{
    complete_puts(NK_OK);
    start_puts(ADMISSION_BUSY_COUNT);
    cr_expect(starts(LIGHT_PORT, GATEWAY_OP_PUT, 2 * LATENCY_US));
    cr_expect_not(starts(HEAVY_PORT, GATEWAY_OP_PUT, 2 * LATENCY_US));
    cr_expect_not(starts(LIGHT_PORT, GATEWAY_OP_PUT, LATENCY_US / 2));
}

Test(gateway_admission, idle_connections_do_not_make_a_light_connection_heavy)
{
    for (uint16_t port = 100; port < 200; port++) {
        cr_assert(starts(port, GATEWAY_OP_GET, LONG_US));
    }
    complete_puts(NK_OK);
    start_puts(ADMISSION_BUSY_COUNT);
    for (size_t i = 0; i < 20; i++) {
        cr_expect(starts(LIGHT_PORT, GATEWAY_OP_PUT, 2 * LATENCY_US));
    }
}

Test(gateway_admission, timeouts_do_not_cause_rejections)
{
    complete_puts(NK_TIMEOUT);
    start_puts(ADMISSION_BUSY_COUNT);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, 1));
}

Test(gateway_admission, puts_recover_from_a_stall_while_gets_keep_the_gateway_busy)
{
    complete_puts(NK_OK);
    for (size_t i = 0; i < ADMISSION_BUSY_COUNT; i++) {
        cr_assert(starts(HEAVY_PORT, GATEWAY_OP_GET, LONG_US));
    }
    for (size_t i = 0; i < 500; i++) {
        (void)starts(HEAVY_PORT, GATEWAY_OP_PUT, 2 * LATENCY_US);
        now_us += LATENCY_US / 100;
        gateway_admission_release(&admission, &tickets[ticket_count - 1], NK_OK, now_us);
    }
    start_puts(ADMISSION_BUSY_COUNT);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, 2 * LATENCY_US));
}

Test(gateway_admission, batches_beyond_the_window_wait_in_order)
{
    struct gateway_admission_ticket *first = request_batch(HEAVY_PORT, 1000, LONG_US);
    cr_expect_eq(request_batch(HEAVY_PORT, 1000, LONG_US)->state, ADMISSION_RUNNING);
    struct gateway_admission_ticket *third = request_batch(HEAVY_PORT, 1000, LONG_US);
    struct gateway_admission_ticket *fourth = request_batch(HEAVY_PORT, 1000, LONG_US);
    struct gateway_admission_ticket *small = request_batch(HEAVY_PORT, 1, LONG_US);
    cr_expect_eq(admission.waiting_count, 3);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_PUT, LONG_US));
    cr_expect_eq(request_batch(LIGHT_PORT, 1000, LONG_US)->state, ADMISSION_RUNNING);

    gateway_admission_release(&admission, first, NK_OK, now_us);
    cr_expect_eq(third->state, ADMISSION_RUNNING);
    cr_expect_eq(small->state, ADMISSION_WAITING);
    gateway_admission_release(&admission, fourth, NK_CANCELLED, now_us);
    cr_expect_eq(small->state, ADMISSION_RUNNING);
    cr_expect_eq(admission.waiting_count, 0);
}

Test(gateway_admission, a_batch_releases_capacity_as_its_operations_complete)
{
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    struct gateway_admission_ticket *third = request_batch(HEAVY_PORT, 1000, LONG_US);
    cr_assert_eq(third->state, ADMISSION_WAITING);
    requests[0].completed_cost = 999;
    now_us += ADMISSION_REFRESH_US;
    gateway_admission_refresh(&admission, now_us);
    cr_expect_eq(third->state, ADMISSION_RUNNING);
    cr_expect_eq(admission.running_units, 2001);
    release_all(NK_OK);
    cr_expect_eq(admission.running_units, 0);
}

Test(gateway_admission, a_scan_of_one_shard_costs_as_much_as_a_get)
{
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    cr_assert_not(starts(HEAVY_PORT, GATEWAY_OP_SCAN, LONG_US));
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = nk_binary_of(nk_bytes_of_string("{a}/"));
    Norikv__V1__ScanRequest scan = NORIKV__V1__SCAN_REQUEST__INIT;
    scan.range = &range;
    uint8_t packed[32];
    struct nk_bytes message = nk_bytes_of(packed, protobuf_c_message_pack(&scan.base, packed));
    cr_expect_eq(request(HEAVY_PORT, GATEWAY_OP_SCAN, message, LONG_US)->state, ADMISSION_RUNNING);
    cr_expect_eq(admission.running_units, 2001);
}

Test(gateway_admission, heavy_connections_leave_calls_for_light_connections)
{
    admission.limits.calls_max = 256;
    while (starts(HEAVY_PORT, GATEWAY_OP_GET, LONG_US)) {
    }
    cr_expect_eq(admission.running_count, 224);
    cr_expect(starts(LIGHT_PORT, GATEWAY_OP_GET, LONG_US));
}

Test(gateway_admission, an_unsent_response_occupies_its_call)
{
    admission.limits.calls_max = 256;
    while (ticket_count < 1000 && starts(HEAVY_PORT, GATEWAY_OP_GET, LONG_US)) {
        gateway_admission_begin_send(&admission, &tickets[ticket_count - 1], NK_OK, now_us);
    }
    cr_expect_eq(admission.sending_count, 224);
    gateway_admission_release(&admission, &tickets[0], NK_OK, now_us);
    cr_expect(starts(HEAVY_PORT, GATEWAY_OP_GET, LONG_US));

    /* The connection outlives the decay of its arrival count. */
    gateway_admission_begin_send(&admission, &tickets[ticket_count - 1], NK_OK, now_us);
    struct gateway_admission_ticket *light =
        request(LIGHT_PORT, GATEWAY_OP_GET, (struct nk_bytes){0}, LONG_US);
    for (size_t i = 0; i < 30000; i++) {
        cr_assert_eq(light->state, ADMISSION_RUNNING);
        gateway_admission_release(&admission, light, NK_OK, now_us);
        gateway_admission_request(&admission, light, light->request, now_us);
    }
}

Test(gateway_admission, the_deadline_is_checked_after_waiting)
{
    while (starts(HEAVY_PORT, GATEWAY_OP_SCAN, LATENCY_US)) {
    }
    struct gateway_admission_ticket *waiting = &tickets[ADMISSION_WINDOW / ADMISSION_SCAN_COST];
    cr_assert_eq(waiting->state, ADMISSION_WAITING);
    now_us += LATENCY_US;
    gateway_admission_release(&admission, &tickets[0], NK_OK, now_us);
    cr_expect_eq(waiting->state, ADMISSION_RELEASED);
    cr_expect_eq(last_decision, ADMISSION_REJECT_DEADLINE);
}

Test(gateway_admission, a_batch_that_has_waited_too_long_does_not_occupy_the_window)
{
    struct gateway_admission_ticket *first = request_batch(HEAVY_PORT, 1000, LONG_US);
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    struct gateway_admission_ticket *late = request_batch(HEAVY_PORT, 1000, LATENCY_US + 1);
    struct gateway_admission_ticket *next = request_batch(HEAVY_PORT, 1000, LONG_US);
    now_us += LATENCY_US;
    gateway_admission_release(&admission, first, NK_OK, now_us);
    cr_expect_eq(late->state, ADMISSION_RELEASED);
    cr_expect_eq(next->state, ADMISSION_RUNNING);
}

Test(gateway_admission, a_connection_cannot_use_all_request_memory)
{
    static uint8_t value[NK_MIB];
    struct nk_bytes message = nk_bytes_of(value, sizeof value);
    while (request(HEAVY_PORT, GATEWAY_OP_PUT, message, LONG_US)->state == ADMISSION_RUNNING) {
    }
    cr_expect_eq(last_decision, ADMISSION_REJECT_BYTES);
    cr_expect_eq(admission.running_count, 128);
    cr_expect_eq(request(LIGHT_PORT, GATEWAY_OP_PUT, message, LONG_US)->state, ADMISSION_RUNNING);
    gateway_admission_release(&admission, &tickets[0], NK_OK, now_us);
    cr_expect_eq(request(HEAVY_PORT, GATEWAY_OP_PUT, message, LONG_US)->state, ADMISSION_RUNNING);
}

Test(gateway_admission, waiting_batches_of_all_connections_share_the_request_memory)
{
    static uint8_t message[NK_MIB];
    for (uint16_t port = 1; port <= 3; port++) {
        (void)request_batch(port, 1000, LONG_US);
        (void)request_batch(port, 1000, LONG_US);
        (void)request_batch(port, 1000, LONG_US);
        for (size_t i = 0; i < 100; i++) {
            (void)request(port, GATEWAY_OP_SCAN, nk_bytes_of(message, sizeof message), LONG_US);
        }
    }
    cr_expect_eq(last_decision, ADMISSION_REJECT_CAPACITY);
    cr_expect_eq(admission.waiting_count, 3 + NK_GATEWAY_INFLIGHT_BYTES_MAX / NK_MIB - 1);
    cr_expect(starts(4, GATEWAY_OP_PUT, LONG_US));
}

Test(gateway_admission, heavy_connections_leave_capacity_for_light_connections)
{
    for (uint16_t port = 10; port < 19; port++) {
        (void)request_batch(port, 1000, LONG_US);
        (void)request_batch(port, 1000, LONG_US);
    }
    cr_expect_eq(last_decision, ADMISSION_REJECT_CAPACITY);
    cr_expect_eq(admission.running_count, 14);
    while (starts(10, GATEWAY_OP_GET, LONG_US)) {
    }
    cr_expect_eq(admission.running_units, CAPACITY / 8 * 7);
    for (size_t i = 0; i < ADMISSION_LIGHT_UNITS; i++) {
        cr_expect(starts(LIGHT_PORT, GATEWAY_OP_GET, LONG_US));
    }
    cr_expect_not(starts(LIGHT_PORT, GATEWAY_OP_GET, LONG_US));
    release_all(NK_OK);
    cr_expect_eq(request_batch(10, 1000, LONG_US)->state, ADMISSION_RUNNING);
}

Test(gateway_admission, a_batch_that_has_waited_does_not_use_the_reserve)
{
    struct gateway_admission_ticket *small = request_batch(HEAVY_PORT, 100, LONG_US);
    (void)request_batch(HEAVY_PORT, 1000, LONG_US);
    struct gateway_admission_ticket *waiting = request_batch(HEAVY_PORT, 1000, LONG_US);
    for (uint16_t port = 10; port < 23; port++) {
        cr_assert_eq(request_batch(port, 1000, LONG_US)->state, ADMISSION_RUNNING);
    }
    gateway_admission_release(&admission, small, NK_OK, now_us);
    cr_expect_eq(waiting->state, ADMISSION_RELEASED);
    cr_expect_eq(last_decision, ADMISSION_REJECT_CAPACITY);
}

Test(gateway_admission, idle_connections_are_forgotten)
{
    for (uint16_t port = 1; port <= 10000; port++) {
        (void)starts(port, GATEWAY_OP_GET, LONG_US);
        release_all(NK_OK);
    }
    cr_expect_leq(admission.connections.count, 4096);
}
