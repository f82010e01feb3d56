/* Three hosts, one of which has a wrong wall clock. Host 0 is the first leader. */

#include <criterion/criterion.h>
#include <stdlib.h>

#include "common/observe/observe.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_wrong_clock, .timeout = 60);

#define HOUR_MS   ((uint64_t)3600000)
#define DAY_MS    ((int64_t)(24 * HOUR_MS))

/* Long enough for every host to save its anchors and to probe its peers. */
#define SETTLE_MS 2500

static void set_clock(struct trio *trio, size_t at, int64_t by_ms)
{
    trio->hosts[at].fake.wall_ms += (uint64_t)by_ms;
}

static void put_with_ttl(struct trio *trio, const char *key, uint64_t ttl_ms)
{
    struct hosting *leader = &trio->hosts[trio_leader(trio, 2000)];
    uint64_t put = hosting_send_put_for(leader, key, ttl_ms);
    trio_run(trio, 5);
    cr_assert_eq(hosting_err(leader, put), NK_OK);
}

/* Returns 0 if the key is missing. */
static uint64_t remaining_ttl_ms(struct trio *trio, const char *key)
{
    struct hosting *leader = &trio->hosts[trio_leader(trio, 2000)];
    uint64_t get = hosting_send_get(leader, key, "");
    trio_run(trio, 10);
    cr_assert_eq(hosting_err(leader, get), NK_OK);
    const Norikv__V1__GetResponse *response = hosting_get_response(leader, get);
    return response->n_meta > 0 ? strtoull(response->meta[0]->value, NULL, 10) : 0;
}

static void fail_power(struct trio *trio, uint64_t outage_ms)
{
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio_kill(trio, at);
        fake_env_advance(&trio->hosts[at].fake, outage_ms);
    }
}

/* Checks that a key with a TTL of three hours, written at `put_us`, expires neither early nor more
 * than two seconds late. */
static void expect_accurate_ttl(struct trio *trio, uint64_t put_us)
{
    uint64_t remaining_ms = remaining_ttl_ms(trio, "key");
    uint64_t elapsed_ms = (trio->hosts[0].fake.now_us - put_us) / NK_US_PER_MS;
    cr_expect_geq(remaining_ms + elapsed_ms, 3 * HOUR_MS);
    cr_expect_leq(remaining_ms + elapsed_ms, 3 * HOUR_MS + 2000);
}

/* The errors of one clock when the key is written, when the power fails, and after the outage. */
struct clock_errors {
    int64_t at_write_ms;
    int64_t at_outage_ms;
    int64_t at_restart_ms;
};

/* Runs an outage of an hour with the wrong clock on the leader and on a follower. Two hosts elect
 * a leader before the third starts, and each host is the last to start once. */
static void check_outages(struct clock_errors errors)
{
    for (size_t run = 0; run < 2 * TRIO_HOSTS; run++) {
        size_t wrong = run / TRIO_HOSTS;
        size_t last = run % TRIO_HOSTS;
        struct trio trio;
        trio_open(&trio);
        set_clock(&trio, wrong, errors.at_write_ms);
        uint64_t put_us = trio.hosts[0].fake.now_us;
        put_with_ttl(&trio, "key", 3 * HOUR_MS);
        set_clock(&trio, wrong, errors.at_outage_ms - errors.at_write_ms);
        trio_run(&trio, SETTLE_MS);
        fail_power(&trio, HOUR_MS);
        set_clock(&trio, wrong, errors.at_restart_ms - errors.at_outage_ms);
        trio_start(&trio, (last + 1) % TRIO_HOSTS);
        trio_start(&trio, (last + 2) % TRIO_HOSTS);
        cr_expect_gt(remaining_ttl_ms(&trio, "key"), 2 * HOUR_MS - 10000);
        trio_start(&trio, last);
        trio_run(&trio, 1000);
        expect_accurate_ttl(&trio, put_us);
        trio_close(&trio);
    }
}

Test(shardhost_wrong_clock, an_outage_counts_with_a_constant_offset)
{
    check_outages((struct clock_errors){-DAY_MS, -DAY_MS, -DAY_MS});
    check_outages((struct clock_errors){DAY_MS, DAY_MS, DAY_MS});
}

Test(shardhost_wrong_clock, an_outage_counts_with_a_clock_that_is_set_during_the_outage)
{
    check_outages((struct clock_errors){-DAY_MS, -DAY_MS, 0});
    check_outages((struct clock_errors){0, 0, -DAY_MS});
}

Test(shardhost_wrong_clock, an_outage_counts_with_a_clock_that_is_set_while_the_host_runs)
{
    check_outages((struct clock_errors){0, DAY_MS, DAY_MS});
    check_outages((struct clock_errors){DAY_MS, 0, 0});
}

Test(shardhost_wrong_clock, a_graceful_shutdown_saves_the_anchors)
{
    struct trio trio;
    trio_open(&trio);
    uint64_t put_us = trio.hosts[0].fake.now_us;
    put_with_ttl(&trio, "key", 3 * HOUR_MS);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        shardhost_role_ops.stop(trio.hosts[at].role);
    }
    trio_run(&trio, 20);
    fail_power(&trio, HOUR_MS);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio_start(&trio, at);
    }
    expect_accurate_ttl(&trio, put_us);
    trio_close(&trio);
}

Test(shardhost_wrong_clock, corrupt_anchors_only_delay_expiry)
{
    struct trio trio;
    trio_open(&trio);
    put_with_ttl(&trio, "key", 3 * HOUR_MS);
    trio_run(&trio, SETTLE_MS);
    fail_power(&trio, HOUR_MS);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        const struct nk_meta *meta = &trio.hosts[at].fake.env.meta;
        struct nk_bytes key = nk_bytes_of_string("clock_anchors.0");
        struct nk_buf page = {0};
        cr_assert_eq(meta->ops->get(meta->ctx, key, &page), NK_OK);

        /* Host 0 has a truncated page, and the others have a wall clock that is years too low. */
        page.size -= at == 0;
        page.data[9] = 0;
        cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&page)), NK_OK);
        nk_buf_deinit(&page);
        trio_start(&trio, at);
    }
    cr_expect_gt(remaining_ttl_ms(&trio, "key"), 3 * HOUR_MS - 10000);
    trio_close(&trio);
}

Test(shardhost_wrong_clock, an_offset_is_exported_and_logged_and_does_not_move_the_median)
{
    struct trio trio;
    trio_open(&trio);
    struct fake_env *fake = &trio.hosts[0].fake;
    uint64_t warnings = fake->log_counts[NK_LOG_WARN];
    set_clock(&trio, 2, DAY_MS + 500);
    trio_run(&trio, 2 * SETTLE_MS);
    cr_expect_eq(fake_env_metric(fake, "shardhost_clock_offset_seconds{peer=\"n1\"}"), 0);
    cr_expect_eq(fake_env_metric(fake, "shardhost_clock_offset_seconds{peer=\"n2\"}"), 86400);
    cr_expect_eq(fake->log_counts[NK_LOG_WARN], warnings + 1);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        struct median_wall_time median = clock_offsets_median(trio.hosts[at].role);
        cr_expect_leq(llabs((int64_t)(median.low_ms - fake->wall_ms)), 5);
        cr_expect_eq(median.high_ms, median.low_ms);
    }
    trio_close(&trio);
}

/* Each iteration takes 40 ms here, so a probe takes 80 ms to return. */
Test(shardhost_wrong_clock, network_delay_is_not_an_offset)
{
    struct trio trio;
    trio_open(&trio);
    for (size_t turn = 0; turn < 150; turn++) {
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            fake_env_advance(&trio.hosts[at].fake, 39);
        }
        trio_run(&trio, 1);
    }
    struct nk_buf page = {0};
    nk_registry_render(trio.hosts[0].fake.context.metrics, NK_METRICS_TEXT, &page);
    nk_buf_append_u8(&page, '\0');
    cr_expect_not_null(strstr((char *)page.data, "clock_offset_seconds{peer=\"n1\"} 0\n"));
    nk_buf_deinit(&page);
    trio_close(&trio);
}
