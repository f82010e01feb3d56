/* Tests the IDs and timers of the in-flight table. */

#include <criterion/criterion.h>
#include <signal.h>

#include "services/gateway/routing/inflight.h"

TestSuite(gateway_inflight, .timeout = 10);

Test(gateway_inflight, finds_every_entry_after_the_table_has_grown)
{
    static struct gateway_request requests[1000];
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight);
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i].op = GATEWAY_OP_PUT;
        (void)gateway_inflight_add(&inflight, &requests[i], 1);
        if (i % 3 == 2) {
            gateway_inflight_remove(&inflight, requests[i - 1].entry);
        }
    }
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        struct gateway_entry *entry = requests[i].entry;
        if (entry != NULL) {
            cr_assert_eq(gateway_inflight_find(&inflight, entry->rpc.id), entry);
            gateway_inflight_remove(&inflight, entry);
        }
    }
    gateway_inflight_deinit(&inflight);
}

Test(gateway_inflight, does_not_reuse_ids)
{
    struct gateway_inflight inflight;
    gateway_inflight_init(&inflight);
    struct gateway_request request = {.op = GATEWAY_OP_PUT};
    uint64_t previous_id = 0;
    for (size_t i = 0; i < 100; i++) {
        struct gateway_entry *entry = gateway_inflight_add(&inflight, &request, 1);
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
    gateway_inflight_init(&inflight);
    cr_assert_eq(gateway_inflight_next_us(&inflight), UINT64_MAX);
    struct gateway_request requests[] = {{.op = GATEWAY_OP_PUT}, {.op = GATEWAY_OP_GET}};
    struct gateway_entry *first = gateway_inflight_add(&inflight, &requests[0], 200);
    struct gateway_entry *second = gateway_inflight_add(&inflight, &requests[1], 100);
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
    gateway_inflight_init(&inflight);
    struct gateway_request request = {.op = GATEWAY_OP_PUT};
    (void)gateway_inflight_add(&inflight, &request, 1);
    gateway_inflight_deinit(&inflight);
}
