/* Tests the limits, IDs and timers of the in-flight table, and the slot reserved for the probe. */

#include <criterion/criterion.h>
#include <signal.h>

#include "services/gateway/routing/inflight.h"

TestSuite(gateway_inflight, .timeout = 10);

#define COUNT_MAX 2
#define BYTES_MAX 100

static struct gateway_request request_of(enum gateway_op op, size_t bytes)
{
    static const uint8_t message[BYTES_MAX + 1];
    struct gateway_request request = {.op = op, .message = nk_bytes_of(message, bytes)};
    return request;
}

Test(gateway_inflight, enforces_count_and_byte_limits)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, COUNT_MAX, BYTES_MAX);
    struct gateway_request first = request_of(GATEWAY_OP_PUT, BYTES_MAX - 1);
    struct gateway_request large = request_of(GATEWAY_OP_PUT, 2);
    struct gateway_request second = request_of(GATEWAY_OP_PUT, 1);
    struct gateway_request third = request_of(GATEWAY_OP_GET, 0);
    struct gateway_entry *entry = NULL;
    cr_assert_eq(gateway_inflight_add(&inflight, &first, 1, &entry), NK_OK);
    cr_assert_eq(gateway_inflight_add(&inflight, &large, 1, &entry), NK_BUSY);
    cr_assert_eq(gateway_inflight_add(&inflight, &second, 1, &entry), NK_OK);
    cr_assert_eq(gateway_inflight_add(&inflight, &third, 1, &entry), NK_BUSY);
    gateway_inflight_remove(&inflight, first.entry);
    cr_assert_eq(gateway_inflight_add(&inflight, &third, 1, &entry), NK_OK);
    gateway_inflight_remove(&inflight, second.entry);
    gateway_inflight_remove(&inflight, third.entry);
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, clients_cannot_displace_watch_polls)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, 1, BYTES_MAX);
    struct gateway_request put = request_of(GATEWAY_OP_PUT, BYTES_MAX);
    struct gateway_request get = request_of(GATEWAY_OP_GET, 1);
    struct gateway_request poll = request_of(GATEWAY_OP_WATCH_POLL, BYTES_MAX + 1);
    struct gateway_request wake = request_of(GATEWAY_OP_WATCH_WAKE, 0);
    struct gateway_entry *entry = NULL;
    cr_assert_eq(gateway_inflight_add(&inflight, &put, 1, &entry), NK_OK);
    cr_assert_eq(gateway_inflight_add(&inflight, &poll, 1, &entry), NK_OK);
    cr_assert_eq(gateway_inflight_add(&inflight, &wake, 1, &entry), NK_OK);
    cr_assert_eq(gateway_inflight_find(&inflight, entry->rpc.id), entry);
    cr_assert_eq(gateway_inflight_add(&inflight, &get, 1, &entry), NK_BUSY);

    /* Polls do not displace clients either. */
    gateway_inflight_remove(&inflight, put.entry);
    cr_assert_eq(gateway_inflight_add(&inflight, &get, 1, &entry), NK_OK);
    gateway_inflight_remove(&inflight, get.entry);
    gateway_inflight_remove(&inflight, poll.entry);
    gateway_inflight_remove(&inflight, wake.entry);
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, probe_has_a_reserved_slot)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, COUNT_MAX, BYTES_MAX);
    struct gateway_request probe = request_of(GATEWAY_OP_PROBE, 0);
    struct gateway_request puts[COUNT_MAX + 1];
    struct gateway_entry *entry = NULL;
    for (size_t round = 0; round < 2; round++) {
        /* Add the probe first in round 0 and last in round 1. */
        if (round == 0) {
            cr_assert_eq(gateway_inflight_add(&inflight, &probe, 1, &entry), NK_OK);
        }
        for (size_t i = 0; i < COUNT_MAX; i++) {
            puts[i] = request_of(GATEWAY_OP_PUT, 1);
            cr_assert_eq(gateway_inflight_add(&inflight, &puts[i], 1, &entry), NK_OK);
        }
        puts[COUNT_MAX] = request_of(GATEWAY_OP_PUT, 1);
        cr_assert_eq(gateway_inflight_add(&inflight, &puts[COUNT_MAX], 1, &entry), NK_BUSY);
        if (round == 1) {
            cr_assert_eq(gateway_inflight_add(&inflight, &probe, 1, &entry), NK_OK);
        }
        cr_assert_eq(gateway_inflight_find(&inflight, entry->rpc.id), entry);
        gateway_inflight_remove(&inflight, probe.entry);
        for (size_t i = 0; i < COUNT_MAX; i++) {
            gateway_inflight_remove(&inflight, puts[i].entry);
        }
    }
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, does_not_reuse_ids)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, 1, BYTES_MAX);
    struct gateway_request request = request_of(GATEWAY_OP_PUT, 1);
    struct gateway_entry *entry = NULL;
    uint64_t previous_id = 0;
    for (size_t i = 0; i < 100; i++) {
        cr_assert_eq(gateway_inflight_add(&inflight, &request, 1, &entry), NK_OK);
        cr_assert_neq(entry->rpc.id, previous_id);
        cr_assert_null(gateway_inflight_find(&inflight, previous_id));
        cr_assert_eq(gateway_inflight_find(&inflight, entry->rpc.id), entry);
        previous_id = entry->rpc.id;
        gateway_inflight_remove(&inflight, entry);
    }
    cr_assert_null(gateway_inflight_find(&inflight, UINT64_MAX));
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, orders_deadlines_and_retries_by_time)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, COUNT_MAX, BYTES_MAX);
    cr_assert_eq(gateway_inflight_next_us(&inflight), UINT64_MAX);
    struct gateway_request requests[] = {request_of(GATEWAY_OP_PUT, 1),
                                         request_of(GATEWAY_OP_GET, 1)};
    struct gateway_entry *first = NULL;
    struct gateway_entry *second = NULL;
    cr_assert_eq(gateway_inflight_add(&inflight, &requests[0], 200, &first), NK_OK);
    cr_assert_eq(gateway_inflight_add(&inflight, &requests[1], 100, &second), NK_OK);
    cr_expect_eq(gateway_inflight_next_us(&inflight), 100);
    cr_expect_null(gateway_inflight_expired(&inflight, 99));
    cr_expect_eq(gateway_inflight_expired(&inflight, 100), second);

    /* No entry is waiting for a retry yet. */
    cr_expect_null(gateway_inflight_due(&inflight, UINT64_MAX));
    gateway_inflight_wait(&inflight, first, 60);
    gateway_inflight_wait(&inflight, second, 50);
    cr_expect_eq(gateway_inflight_next_us(&inflight), 50);
    cr_expect_null(gateway_inflight_due(&inflight, 49));
    cr_expect_eq(gateway_inflight_due(&inflight, 50), second);

    /* Reschedule the entry for a later time. */
    gateway_inflight_wait(&inflight, second, 70);
    cr_expect_eq(gateway_inflight_due(&inflight, 65), first);
    gateway_inflight_unschedule(&inflight, first);
    cr_expect_eq(gateway_inflight_due(&inflight, UINT64_MAX), second);
    gateway_inflight_remove(&inflight, first);
    cr_expect_eq(gateway_inflight_next_us(&inflight), 70);
    gateway_inflight_remove(&inflight, second);
    cr_expect_eq(gateway_inflight_next_us(&inflight), UINT64_MAX);
    cr_expect_null(requests[0].entry);
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, deinit_aborts_with_pending_requests, .signal = SIGABRT)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight, COUNT_MAX, BYTES_MAX);
    struct gateway_request request = request_of(GATEWAY_OP_PUT, 1);
    struct gateway_entry *entry = NULL;
    cr_assert_eq(gateway_inflight_add(&inflight, &request, 1, &entry), NK_OK);
    gateway_inflight_deinit(&inflight);
}
