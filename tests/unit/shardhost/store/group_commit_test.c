/* Tests the size limit of a group commit and the writes that wait for the next one. */

#include <criterion/criterion.h>

#include "common/base/limits.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_group_commit, .timeout = 60);

/* Sends a put of nearly NK_VALUE_BYTES_MAX bytes to the next shard, round-robin. */
static uint64_t send_large_put(struct test_host *node)
{
    node->shard = (node->shard + 1) % node->fake.config.cluster.total_shards;
    return test_host_send_put(node, "large", test_host_large_value());
}

static uint64_t pending_bytes(struct test_host *node)
{
    /* Let the waiting writes be rejected, and then let housekeeping update the gauge. */
    for (size_t i = 0; i < 2; i++) {
        fake_env_advance(&node->fake, 1000);
        test_host_tick(node);
    }
    return fake_env_metric(&node->fake, "shardhost_pending_bytes");
}

/* Simulates a stalled disk by not running any jobs. */
Test(shardhost_group_commit, stalled_disk_buffers_at_most_two_group_commits)
{
    struct test_host node;
    test_host_open_leading(&node);

    /* Let the host record its commit indexes. */
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    (void)test_host_send_put(&node, "a", "1");

    /* Start a group commit that never completes. */
    test_host_tick(&node);
    test_host_open_windows(&node);
    uint64_t bytes[4];
    for (size_t i = 0; i < NK_COUNT_OF(bytes); i++) {
        for (size_t j = 0; j < 48; j++) {
            (void)send_large_put(&node);
        }

        /* This advances the clock by a second, so all requests expire. */
        bytes[i] = pending_bytes(&node);
    }
    /* Each proposed entry is counted twice in the memory usage, because the log stages a copy. */
    cr_expect_leq(bytes[0], 2 * (NK_GROUP_COMMIT_BYTES_MAX + 2 * NK_MIB));
    cr_expect_geq(bytes[0], 2 * NK_GROUP_COMMIT_BYTES_MAX);
    cr_expect_eq(bytes[3], bytes[0]);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_pending_requests"), 0);
    test_host_settle(&node);
    cr_expect_lt(pending_bytes(&node), NK_MIB);
    uint64_t put = test_host_send_put(&node, "a", "2");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

Test(shardhost_group_commit, deferred_writes_use_later_group_commits)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    uint64_t before = fake_env_metric(&node.fake, "wal_bytes_total");
    uint64_t puts[80];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = send_large_put(&node);
    }
    size_t commits = 0;
    uint64_t written = before;
    while (fake_env_run_jobs(&node.fake) > 0) {
        test_host_tick(&node);
        uint64_t now = fake_env_metric(&node.fake, "wal_bytes_total");
        cr_expect_leq(now - written, NK_GROUP_COMMIT_BYTES_MAX + 2 * NK_MIB);

        /* Ignore the small commits that only record released positions. */
        commits += now - written > NK_MIB;
        written = now;
    }
    cr_expect_eq(commits, 3);
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        cr_expect_eq(test_host_err(&node, puts[i]), NK_OK, "put %zu", i);
    }
    test_host_close(&node);
}

Test(shardhost_group_commit, rejects_writes_beyond_the_memory_budget)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    test_host_open_windows(&node);
    uint64_t puts[300];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = send_large_put(&node);
    }
    test_host_tick(&node);
    size_t rejected = 0;
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        if (test_host_reply(&node, puts[i]) != NULL) {
            cr_expect_eq(test_host_err(&node, puts[i]), NK_BUSY);
            rejected++;
        }
    }
    /* The deferred writes may use a quarter of the memory. */
    size_t accepted_max = (NK_SHARDHOST_BYTES_MAX / 4 + NK_GROUP_COMMIT_BYTES_MAX) / NK_MIB;
    cr_expect_geq(rejected, NK_COUNT_OF(puts) - accepted_max - 1);
    cr_expect_leq(rejected, NK_COUNT_OF(puts) - accepted_max + 4);

    /* The remaining budget is reserved for gets. */
    uint64_t get = test_host_send_get(&node, "first", "");
    test_host_tick(&node);
    cr_expect_str_eq(test_host_value(&node, get), "1");
    test_host_close(&node);
}

Test(shardhost_group_commit, retries_when_the_worker_queue_is_full)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    fake_env_fail(&node.fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    cr_expect_null(test_host_reply(&node, put));
    fake_env_advance(&node.fake, 1);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}
