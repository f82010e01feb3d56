#include "common/bridge/pacer.h"

#include <criterion/criterion.h>

#define TENANT      nk_bytes_of_string("tenant")
#define OTHER       nk_bytes_of_string("other")
#define LINK_RATE   ((uint64_t)25000000)
#define READ_BYTES  ((size_t)32768)
#define SMALL_BYTES ((size_t)50)
#define SENDERS_MAX ((size_t)1020)

static struct nk_pacer pacer;
static struct nk_pause pauses[SENDERS_MAX];
static uint64_t now_us;

static void open_pacer(void)
{
    nk_pacer_init(&pacer);
}

static void close_pacer(void)
{
    for (size_t i = 0; i < SENDERS_MAX; i++) {
        nk_pacer_resume(&pacer, &pauses[i]);
    }
    nk_pacer_deinit(&pacer);
}

TestSuite(pacer, .init = open_pacer, .fini = close_pacer);

/* Reads `count` connections for one second, whenever their pauses end. Returns the bytes. */
static uint64_t read_paced(size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (!nk_pause_is_active(&pauses[i])) {
            nk_pacer_pause(&pacer, &pauses[i], TENANT, READ_BYTES, now_us);
        }
    }
    uint64_t bytes = 0;
    uint64_t end_us = 0;
    for (struct nk_pause *pause;
         (pause = nk_pacer_first_pause(&pacer, &end_us))->end.order < now_us + NK_US_PER_SEC;
         bytes += READ_BYTES) {
        nk_pacer_resume(&pacer, pause);
        nk_pacer_pause(&pacer, pause, TENANT, READ_BYTES, end_us);
    }
    return bytes;
}

/* Runs one second in which `count` connections send as fast as the pacer and the link permit, and
 * returns their bytes. They all lose packets if they fill the link, or if `is_lossy` is set. */
static uint64_t send_for_a_second(size_t count, bool is_lossy)
{
    uint64_t bytes =
        nk_pacer_is_limited(&pacer, TENANT) ? nk_min_u64(read_paced(count), LINK_RATE) : LINK_RATE;
    for (size_t i = 0; i < count; i++) {
        nk_pacer_record(&pacer, TENANT, bytes / count, is_lossy || bytes == LINK_RATE);
    }
    nk_pacer_record(&pacer, OTHER, READ_BYTES, true);
    nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    now_us += NK_US_PER_SEC;
    cr_expect_not(nk_pacer_is_limited(&pacer, OTHER));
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
        uint64_t bytes = send_for_a_second(300, false);
        total_bytes += bytes;
        full_count += bytes == LINK_RATE;
    }
    cr_expect_leq(full_count, 15);
    cr_expect_gt(total_bytes, 60 * LINK_RATE);
}

Test(pacer, losses_that_have_another_cause_do_not_stop_uploads_beside_small_senders)
{
    uint64_t total_bytes = 0;
    for (int i = 0; i < 100; i++) {
        for (size_t small = 0; small < 1000; small++) {
            nk_pacer_record(&pacer, TENANT, SMALL_BYTES, true);
        }
        uint64_t bytes = send_for_a_second(20, true);
        total_bytes += i >= 10 ? bytes : 0;
    }
    cr_expect_geq(total_bytes, 89 * NK_PACER_RATE_MIN);
}

/* New connections are not paused before their first loss, so they can keep the link congested. */
Test(pacer, lasting_congestion_keeps_the_pause_after_a_small_read_short)
{
    for (int i = 0; i < 20; i++) {
        for (size_t sender = 0; sender < 100; sender++) {
            nk_pacer_record(&pacer, TENANT, LINK_RATE / 100, true);
        }
        nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    }
    for (size_t i = 0; i < 1000; i++) {
        nk_pacer_pause(&pacer, &pauses[i], TENANT, READ_BYTES, 0);
    }
    nk_pacer_pause(&pacer, &pauses[1000], TENANT, SMALL_BYTES, 0);
    cr_expect_lt(pauses[1000].end.order, 25 * NK_US_PER_MS);
    cr_expect_lt(pauses[999].end.order, 16 * NK_US_PER_SEC);
}

Test(pacer, a_limit_ends_after_the_congestion_and_a_tenant_after_its_last_pause)
{
    (void)send_for_a_second(1000, false);
    nk_pacer_pause(&pacer, &pauses[0], TENANT, READ_BYTES, now_us);
    for (int i = 0; i < 60; i++) {
        nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    }
    cr_expect_not(nk_pacer_is_limited(&pacer, TENANT));
    nk_pacer_resume(&pacer, &pauses[0]);
    nk_pacer_adjust(&pacer, NK_US_PER_SEC);
    cr_expect_eq(pacer.tenants.count, 0);
}
