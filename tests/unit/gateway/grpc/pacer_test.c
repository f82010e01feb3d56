#include "common/bridge/pacer.h"

#include <criterion/criterion.h>

#define TENANT     ((nk_user_id)7)
#define OTHER      ((nk_user_id)8)
#define LINK_RATE  ((uint64_t)25000000)
#define READ_BYTES ((size_t)32768)

static struct nk_pacer pacer;

static void open_pacer(void)
{
    nk_pacer_init(&pacer);
}

static void close_pacer(void)
{
    nk_pacer_deinit(&pacer);
}

TestSuite(pacer, .init = open_pacer, .fini = close_pacer);

/* Runs one second in which `count` connections send as fast as the pacer and the link permit, and
 * returns their bytes. They all lose packets if they fill the link, or if `is_lossy` is set. */
static uint64_t send_for_a_second(size_t count, bool is_lossy)
{
    uint64_t pause_us = nk_pacer_pause_us(&pacer, TENANT, READ_BYTES);
    uint64_t bytes = pause_us > 0 ? count * READ_BYTES * NK_US_PER_SEC / pause_us : LINK_RATE;
    bytes = nk_min_u64(bytes, LINK_RATE);
    for (size_t i = 0; i < count; i++) {
        nk_pacer_record(&pacer, TENANT, bytes / count, is_lossy || bytes == LINK_RATE);
    }
    nk_pacer_record(&pacer, OTHER, READ_BYTES, true);
    nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    cr_expect_eq(nk_pacer_pause_us(&pacer, OTHER, READ_BYTES), 0);
    return bytes;
}

Test(pacer, a_few_connections_may_fill_the_link)
{
    for (int i = 0; i < 20; i++) {
        cr_expect_eq(send_for_a_second(NK_PACER_LOSSY_MAX, false), LINK_RATE);
    }
}

Test(pacer, many_connections_use_most_of_the_link_but_rarely_fill_it)
{
    uint64_t total_bytes = 0;
    int full_count = 0;
    for (int i = 0; i < 100; i++) {
        uint64_t bytes = send_for_a_second(1000, false);
        total_bytes += bytes;
        full_count += bytes == LINK_RATE;
    }
    cr_expect_leq(full_count, 15);
    cr_expect_gt(total_bytes, 70 * LINK_RATE);
}

Test(pacer, losses_that_have_another_cause_do_not_stop_a_tenant)
{
    for (int i = 0; i < 100; i++) {
        cr_expect_geq(send_for_a_second(100, true), NK_PACER_TENANT_RATE_MIN / 2);
    }
}

Test(pacer, a_limit_ends_after_the_congestion)
{
    (void)send_for_a_second(1000, false);
    cr_expect_gt(nk_pacer_pause_us(&pacer, TENANT, READ_BYTES), NK_US_PER_SEC);
    for (int i = 0; i < 60; i++) {
        nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    }
    cr_expect_eq(nk_pacer_pause_us(&pacer, TENANT, READ_BYTES), 0);
    cr_expect_eq(pacer.tenants.count, 0);
}
