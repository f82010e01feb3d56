/* Checks when a shardhost proposes sweeps, as seen by a watcher. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/shardhost.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_watch.h"

TestSuite(shardhost_expiration, .timeout = 120);

#define DAY_MS ((uint64_t)86400000)

static void put_with_ttl(struct test_host *node, const char *key, uint64_t ttl_ms)
{
    uint64_t put = test_host_send_put_with_ttl(node, key, ttl_ms);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, put), NK_OK);
}

static void advance_clock(struct test_host *node, uint64_t span_ms)
{
    fake_env_advance(&node->fake, span_ms);
    test_host_settle(node);
}

static uint64_t last_index(const struct test_host *node)
{
    struct shardhost_replica replica;
    cr_assert(shardhost_inspect(node->role, node->shard, &replica));
    return replica.last;
}

Test(shardhost_expiration, an_idle_shard_logs_one_entry_when_a_key_expires)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, "later", DAY_MS);
    put_with_ttl(&node, "a", 5000);
    uint64_t cursor = last_index(&node);
    advance_clock(&node, 4999);
    cr_expect_eq(last_index(&node), cursor);
    advance_clock(&node, 1);
    cr_expect_str_eq(test_watch_poll(&node, "", cursor).events, "EXPIRE a");
    for (size_t i = 0; i < 10; i++) {
        advance_clock(&node, DAY_MS / 20);
    }
    cr_expect_eq(last_index(&node), cursor + 1);
    cr_expect_eq(fake_env_metric(&node.fake, "kv_expired_keys_total"), 1);
    cr_expect_eq(fake_env_metric(&node.fake, "kv_expiration_index_records"), 1);
    test_host_close(&node);
}

Test(shardhost_expiration, keys_that_expire_in_quick_succession_share_a_sweep)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, "a", 100);
    put_with_ttl(&node, "b", 200);
    put_with_ttl(&node, "c", 300);
    uint64_t cursor = last_index(&node);
    for (size_t i = 0; i < 6; i++) {
        advance_clock(&node, 100);
    }
    cr_expect_str_eq(test_watch_poll(&node, "", cursor).events, "EXPIRE a, EXPIRE b, EXPIRE c");
    cr_expect_eq(last_index(&node), cursor + 2);
    test_host_close(&node);
}

Test(shardhost_expiration, a_flushed_key_expires_after_a_restart_without_blocking_reads)
{
    struct test_host node;
    test_host_open_tables(&node);
    put_with_ttl(&node, "a", 60000);
    cr_assert_eq(test_host_put_many(&node, 8), 8);
    test_host_restart_cold(&node);
    uint64_t cursor = last_index(&node);
    node.tables.loop_calls = 0;
    advance_clock(&node, 60000);
    cr_expect_str_eq(test_watch_poll(&node, "", cursor).events, "EXPIRE a");
    cr_expect_eq(node.tables.loop_calls, 0);
    test_host_close(&node);
}

Test(shardhost_expiration, a_corrupt_index_quarantines_the_replica)
{
    struct test_host node;
    test_host_open_tables(&node);
    put_with_ttl(&node, "a", 60000);
    cr_assert_eq(test_host_put_many(&node, 8), 8);
    node.tables.failure = NK_CORRUPT;
    advance_clock(&node, 60000);
    cr_expect_eq(test_watch_poll(&node, "", 0).state, WATCH_STATE(UNAVAILABLE));
    test_host_close(&node);
}

Test(shardhost_expiration, renewing_a_long_ttl_does_not_grow_the_index)
{
    struct test_host node;
    test_host_open(&node);
    for (uint64_t i = 0; i < 5000; i++) {
        (void)test_host_send_put_with_ttl(&node, "a", DAY_MS + i);
        if (i % 100 == 99) {
            advance_clock(&node, 100);
        }
    }
    advance_clock(&node, 2000);
    cr_expect_lt(fake_env_metric(&node.fake, "kv_expiration_index_records"), 1500);
    uint64_t cursor = last_index(&node);
    advance_clock(&node, 2 * DAY_MS);
    advance_clock(&node, 2000);
    cr_expect_str_eq(test_watch_poll(&node, "", cursor).events, "EXPIRE a");
    cr_expect_eq(fake_env_metric(&node.fake, "kv_expiration_index_records"), 0);
    test_host_close(&node);
}

Test(shardhost_expiration, the_lag_shows_a_sweep_that_cannot_commit)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, "a", 1000);

    /* No job runs during these ticks. */
    fake_env_advance(&node.fake, 41000);
    test_host_tick(&node);
    cr_expect_eq(fake_env_metric(&node.fake, "kv_expiration_lag_seconds"), 40);
    test_host_settle(&node);
    advance_clock(&node, 1000);
    cr_expect_eq(fake_env_metric(&node.fake, "kv_expiration_lag_seconds"), 0);
    test_host_close(&node);
}

Test(shardhost_expiration, a_new_leader_expires_the_keys_of_its_predecessor)
{
    static struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    size_t first = test_cluster_leader(&cluster, 2000);
    uint64_t put = test_host_send_put_with_ttl(&cluster.hosts[first], "a", 3000);
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_host_err(&cluster.hosts[first], put), NK_OK);
    test_cluster_kill(&cluster, first);
    test_cluster_run(&cluster, 3900);
    for (size_t i = 1; i < TEST_CLUSTER_HOSTS; i++) {
        struct test_host *node = &cluster.hosts[(first + i) % TEST_CLUSTER_HOSTS];
        uint64_t poll = test_watch_send(node, "", 0, 0);
        test_cluster_run(&cluster, 2);
        cr_expect_str_eq(test_watch_result(node, poll).events, "PUT a, EXPIRE a");
    }
    test_cluster_close(&cluster);
}
