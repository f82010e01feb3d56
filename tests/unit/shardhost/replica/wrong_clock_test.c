/* Tests TTLs on three hosts, one of which has a wrong wall clock. Host 0 is the first leader. */

#include <criterion/criterion.h>
#include <stdlib.h>

#include "common/observe/observe.h"
#include "services/shardhost/membership/clock_offsets.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_wrong_clock, .timeout = 60);

#define HOUR_MS   ((uint64_t)3600000)
#define DAY_MS    ((int64_t)(24 * HOUR_MS))

/* This is long enough for every host to persist its clock anchors and to probe its peers. */
#define SETTLE_MS 2500

static void set_clock(struct test_cluster *cluster, size_t at, int64_t by_ms)
{
    cluster->hosts[at].fake.wall_ms += (uint64_t)by_ms;
}

static void put_with_ttl(struct test_cluster *cluster, const char *key, uint64_t ttl_ms)
{
    struct test_host *leader = &cluster->hosts[test_cluster_leader(cluster, 2000)];
    uint64_t put = test_host_send_put_with_ttl(leader, key, ttl_ms);
    test_cluster_run(cluster, 5);
    cr_assert_eq(test_host_err(leader, put), NK_OK);
}

/* Returns 0 if the key is missing. */
static uint64_t remaining_ttl_ms(struct test_cluster *cluster, const char *key)
{
    struct test_host *leader = &cluster->hosts[test_cluster_leader(cluster, 2000)];
    uint64_t get = test_host_send_get(leader, key, "");
    test_cluster_run(cluster, 10);
    cr_assert_eq(test_host_err(leader, get), NK_OK);
    const Norikv__V1__GetResponse *response = test_host_get_response(leader, get);
    return response->n_meta > 0 ? strtoull(response->meta[0]->value, NULL, 10) : 0;
}

static void cut_power(struct test_cluster *cluster, uint64_t outage_ms)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(cluster, at);
        fake_env_advance(&cluster->hosts[at].fake, outage_ms);
    }
}

/* Checks that a key with a TTL of three hours, written at `put_us`, expires neither early nor more
 * than two seconds late. */
static void expect_accurate_ttl(struct test_cluster *cluster, uint64_t put_us)
{
    uint64_t remaining_ms = remaining_ttl_ms(cluster, "key");
    uint64_t elapsed_ms = (cluster->hosts[0].fake.now_us - put_us) / NK_US_PER_MS;
    cr_expect_geq(remaining_ms + elapsed_ms, 3 * HOUR_MS);
    cr_expect_leq(remaining_ms + elapsed_ms, 3 * HOUR_MS + 2000);
}

/* The error of one wall clock at three points: when the key is written, when the power fails, and
 * after the outage. */
struct clock_errors {
    int64_t at_write_ms;
    int64_t at_outage_ms;
    int64_t at_restart_ms;
};

/* Simulates a one-hour outage, once with the wrong clock on the leader and once on a follower.
 * After the outage, two hosts elect a leader before the third host starts. The test is repeated
 * with each host starting last. */
static void check_outages(struct clock_errors errors)
{
    for (size_t run = 0; run < 2 * TEST_CLUSTER_HOSTS; run++) {
        size_t wrong = run / TEST_CLUSTER_HOSTS;
        size_t last = run % TEST_CLUSTER_HOSTS;
        struct test_cluster cluster;
        test_cluster_open(&cluster);
        set_clock(&cluster, wrong, errors.at_write_ms);
        uint64_t put_us = cluster.hosts[0].fake.now_us;
        put_with_ttl(&cluster, "key", 3 * HOUR_MS);
        set_clock(&cluster, wrong, errors.at_outage_ms - errors.at_write_ms);
        test_cluster_run(&cluster, SETTLE_MS);
        cut_power(&cluster, HOUR_MS);
        set_clock(&cluster, wrong, errors.at_restart_ms - errors.at_outage_ms);
        test_cluster_start(&cluster, (last + 1) % TEST_CLUSTER_HOSTS);
        test_cluster_start(&cluster, (last + 2) % TEST_CLUSTER_HOSTS);
        cr_expect_gt(remaining_ttl_ms(&cluster, "key"), 2 * HOUR_MS - 10000);
        test_cluster_start(&cluster, last);
        test_cluster_run(&cluster, 1000);
        expect_accurate_ttl(&cluster, put_us);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_wrong_clock, ttl_includes_an_outage_despite_a_constant_offset)
{
    check_outages((struct clock_errors){-DAY_MS, -DAY_MS, -DAY_MS});
    check_outages((struct clock_errors){DAY_MS, DAY_MS, DAY_MS});
}

Test(shardhost_wrong_clock, ttl_includes_an_outage_during_which_the_clock_is_set)
{
    check_outages((struct clock_errors){-DAY_MS, -DAY_MS, 0});
    check_outages((struct clock_errors){0, 0, -DAY_MS});
}

Test(shardhost_wrong_clock, ttl_includes_an_outage_before_which_the_clock_is_set)
{
    check_outages((struct clock_errors){0, DAY_MS, DAY_MS});
    check_outages((struct clock_errors){DAY_MS, 0, 0});
}

Test(shardhost_wrong_clock, a_graceful_shutdown_saves_the_anchors)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    uint64_t put_us = cluster.hosts[0].fake.now_us;
    put_with_ttl(&cluster, "key", 3 * HOUR_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        shardhost_role_ops.stop(cluster.hosts[at].role);
    }
    test_cluster_run(&cluster, 20);
    cut_power(&cluster, HOUR_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_start(&cluster, at);
    }
    expect_accurate_ttl(&cluster, put_us);
    test_cluster_close(&cluster);
}

Test(shardhost_wrong_clock, corrupt_anchors_only_delay_expiry)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    put_with_ttl(&cluster, "key", 3 * HOUR_MS);
    test_cluster_run(&cluster, SETTLE_MS);
    cut_power(&cluster, HOUR_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        const struct nk_meta *meta = &cluster.hosts[at].fake.env.meta;
        struct nk_bytes key = nk_bytes_of_string("clock_anchors.0");
        struct nk_buf page = {0};
        cr_assert_eq(meta->ops->get(meta->ctx, key, &page), NK_OK);

        /* Truncate the clock anchor page of host 0. On the other hosts, change the page so that its
         * wall clock time is years too early. */
        page.size -= at == 0;
        page.data[9] = 0;
        cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&page)), NK_OK);
        nk_buf_deinit(&page);
        test_cluster_start(&cluster, at);
    }
    cr_expect_gt(remaining_ttl_ms(&cluster, "key"), 3 * HOUR_MS - 10000);
    test_cluster_close(&cluster);
}

Test(shardhost_wrong_clock, an_offset_is_exported_and_logged_and_does_not_move_the_median)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct fake_env *fake = &cluster.hosts[0].fake;
    uint64_t warnings = fake->log_counts[NK_LOG_WARN];
    set_clock(&cluster, 2, DAY_MS + 500);
    test_cluster_run(&cluster, 2 * SETTLE_MS);
    cr_expect_eq(fake_env_metric(fake, "shardhost_clock_offset_seconds{peer=\"n1\"}"), 0);
    cr_expect_eq(fake_env_metric(fake, "shardhost_clock_offset_seconds{peer=\"n2\"}"), 86400);
    cr_expect_eq(fake->log_counts[NK_LOG_WARN], warnings + 1);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        struct median_wall_time median = clock_offsets_median(cluster.hosts[at].role);
        cr_expect_leq(llabs((int64_t)(median.low_ms - fake->wall_ms)), 5);
        cr_expect_eq(median.high_ms, median.low_ms);
    }
    test_cluster_close(&cluster);
}

/* After a pause of its machine, host 0 has lost frames, and the clocks of its peers seem to have
 * jumped. With its old readings, it would accept retries whose records have expired. */
Test(shardhost_wrong_clock, the_clocks_of_the_peers_are_read_again_after_a_loss_of_frames)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, SETTLE_MS);
    for (size_t round = 0; round < 3; round++) {
        cluster.cut[1][0] = cluster.cut[2][0] = true;
        set_clock(&cluster, 1, (int64_t)HOUR_MS);
        set_clock(&cluster, 2, (int64_t)HOUR_MS);
        test_cluster_run(&cluster, 120);
        cluster.cut[1][0] = cluster.cut[2][0] = false;
        test_cluster_run(&cluster, 250);
        struct median_wall_time median = clock_offsets_median(cluster.hosts[0].role);
        cr_expect_leq(llabs((int64_t)(median.low_ms - cluster.hosts[1].fake.wall_ms)), 5);
    }
    test_cluster_close(&cluster);
}

/* Each iteration takes 40 ms here, so a probe takes 80 ms to return. */
Test(shardhost_wrong_clock, network_delay_is_not_an_offset)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t iteration = 0; iteration < 150; iteration++) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            fake_env_advance(&cluster.hosts[at].fake, 39);
        }
        test_cluster_run(&cluster, 1);
    }
    struct nk_buf page = {0};
    nk_registry_render(cluster.hosts[0].fake.context.metrics, NK_METRICS_TEXT, &page);
    nk_buf_append_u8(&page, '\0');
    cr_expect_not_null(strstr((char *)page.data, "clock_offset_seconds{peer=\"n1\"} 0\n"));
    nk_buf_deinit(&page);
    test_cluster_close(&cluster);
}
