/* Tests how the commit index is recorded, and what a restarted replica serves without a leader. */

#include <criterion/criterion.h>

#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"
#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_commit_records, .timeout = 60);

/* A follower learns of a commit with the next heartbeat, and records it within a second. */
#define RECORDED_MS 1200

static void restart_isolated(struct test_cluster *cluster, size_t at)
{
    test_cluster_kill(cluster, at);
    test_cluster_isolate(cluster, at, true);
    test_cluster_start(cluster, at);
}

static uint64_t count_syncs(const struct test_host *node)
{
    return nk_counter_get(&raftlog_stats(((const struct host *)node->role)->log)->syncs);
}

Test(shardhost_commit_records, a_restarted_replica_serves_only_the_committed_entries)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "committed"), NK_OK);
    test_cluster_run(&cluster, RECORDED_MS);
    test_cluster_isolate(&cluster, 0, true);
    (void)test_host_send_put(&cluster.hosts[0], "a", "uncommitted");
    test_cluster_run(&cluster, RECORDED_MS);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        restart_isolated(&cluster, at);
        test_cluster_run(&cluster, 10);
        cr_expect_str_eq(test_cluster_get(&cluster, at, "a", "stale_ok"), "committed", "%zu", at);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_commit_records, a_restarted_replica_redirects_stale_reads_during_the_replay)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, RECORDED_MS);
    struct test_host *node = &cluster.hosts[1];
    test_host_restart(node);
    uint64_t early = test_host_send_get(node, "a", "stale_ok");
    test_host_settle(node);
    uint64_t late = test_host_send_get(node, "a", "stale_ok");
    test_host_settle(node);
    cr_expect_eq(test_host_err(node, early), NK_NOT_LEADER);
    cr_expect_str_eq(test_host_value(node, late), "1");
    test_cluster_close(&cluster);
}

Test(shardhost_commit_records, a_replica_without_a_record_serves_its_tables)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    restart_isolated(&cluster, 1);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "");
    test_cluster_close(&cluster);
}

Test(shardhost_commit_records, a_graceful_shutdown_records_the_last_commit)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    shardhost_role_ops.stop(cluster.hosts[0].role);
    while (!shardhost_role_ops.stopped(cluster.hosts[0].role)) {
        test_cluster_run(&cluster, 1);
    }
    restart_isolated(&cluster, 0);
    test_cluster_run(&cluster, 10);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

Test(shardhost_commit_records, only_the_end_of_the_writes_costs_a_sync)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 3 * RECORDED_MS);
    uint64_t syncs = count_syncs(&cluster.hosts[0]);
    for (size_t i = 0; i < 13; i++, syncs++) {
        test_cluster_run(&cluster, 300);
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    }
    cr_expect_eq(count_syncs(&cluster.hosts[0]), syncs);
    test_cluster_run(&cluster, 3 * RECORDED_MS);
    cr_expect_eq(count_syncs(&cluster.hosts[0]), syncs + 1);
    test_cluster_close(&cluster);
}
