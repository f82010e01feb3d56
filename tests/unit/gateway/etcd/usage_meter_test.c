/* Tests when a gateway sends its counts, and how often it logs rejections. */

#include <criterion/criterion.h>

#include "common/service/version.h"
#include "tests/unit/gateway/etcd/rig.h"

static struct etcd_rig rig;

static void open_rig(void)
{
    etcd_rig_open(&rig);
}

static void close_rig(void)
{
    etcd_rig_close(&rig);
}

TestSuite(usage_meter, .init = open_rig, .fini = close_rig, .timeout = 20);

static void run_interval(uint32_t cluster_version)
{
    etcd_rig_run(&rig, USAGE_UPDATE_INTERVAL_US / NK_US_PER_MS);
    (void)usage_meter_tick(rig.calls.meter, cluster_version, rig.fake.now_us);
    etcd_rig_settle(&rig);
}

static void add_time(uint64_t time_us)
{
    usage_meter_add(rig.calls.meter, "shop", 0, (struct usage_work){.time_us = time_us});
}

/* Answers the only pending update, and returns the time in it. */
static uint64_t answer_update(enum nk_err err)
{
    cr_assert_eq(rig.request_count, 1);
    uint64_t time_us = 0;
    for (size_t i = 0; i < rig.requests[0].usage->n_entries; i++) {
        time_us += rig.requests[0].usage->entries[i]->counters[0];
    }
    etcd_rig_reply(&rig, 0, err, NULL);
    return time_us;
}

Test(usage_meter, counts_are_repeated_only_if_they_have_had_no_effect)
{
    add_time(1);
    run_interval(NK_VERSION_0_13);
    add_time(10);
    run_interval(NK_VERSION_0_13);
    cr_expect_eq(answer_update(NK_BUSY), 1);
    run_interval(NK_VERSION_0_13);
    cr_expect_eq(answer_update(NK_TIMEOUT), 11);
    add_time(100);
    run_interval(NK_VERSION_0_13);
    cr_expect_eq(answer_update(NK_OK), 100);
    run_interval(NK_VERSION_0_13);
    cr_expect_eq(rig.request_count, 0);
}

Test(usage_meter, counts_wait_for_an_unknown_version_and_are_dropped_at_an_older_one)
{
    add_time(1);
    run_interval(NK_VERSION_0_13 - 1);
    add_time(10);
    run_interval(0);
    cr_expect_eq(rig.request_count, 0);
    run_interval(NK_VERSION_0_13);
    cr_expect_eq(answer_update(NK_OK), 10);
}

Test(usage_meter, the_instances_of_a_name_are_counted_separately)
{
    usage_meter_add(rig.calls.meter, "shop", 2, (struct usage_work){.time_us = 20});
    usage_meter_add(rig.calls.meter, "shop", 3, (struct usage_work){.time_us = 30});
    run_interval(NK_VERSION_0_13);
    cr_assert_eq(rig.request_count, 1);
    const Norikv__Internal__V1__UsageUpdate *update = rig.requests[0].usage;
    cr_assert_eq(update->n_entries, 2);
    for (size_t i = 0; i < update->n_entries; i++) {
        cr_expect_eq(update->entries[i]->counters[0], 10 * update->entries[i]->instance);
    }
    cr_expect_eq(answer_update(NK_OK), 50);
}

Test(usage_meter, rejections_are_logged_once_per_interval)
{
    const struct gateway_caller caller = {.user = NK_USER_ID_ANONYMOUS};
    uint64_t line_count = rig.fake.log_counts[NK_LOG_INFO];
    for (uint64_t i = 0; i <= USAGE_LOG_INTERVAL_US / USAGE_UPDATE_INTERVAL_US; i++) {
        cr_expect_eq(rig.fake.log_counts[NK_LOG_INFO] - line_count, i > 0);
        usage_meter_count_rejection(rig.calls.meter, &caller, GATEWAY_OP_ETCD_PUT, NK_BUSY);
        run_interval(NK_VERSION_0_13 - 1);
    }
    cr_expect_eq(rig.fake.log_counts[NK_LOG_INFO] - line_count, 2);
}
