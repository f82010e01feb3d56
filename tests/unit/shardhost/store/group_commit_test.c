/* Tests the size limit of a group commit and the writes that wait for the next one. */

#include <criterion/criterion.h>

#include "common/base/limits.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_group_commit, .timeout = 60);

/* Sends a put of nearly NK_VALUE_BYTES_MAX bytes to the next shard, round-robin. */
static uint64_t send_large_put(struct hosting *hosting)
{
    hosting->shard = (hosting->shard + 1) % hosting->fake.config.cluster.total_shards;
    return hosting_send_put(hosting, "large", hosting_large_value());
}

static uint64_t pending_bytes(struct hosting *hosting)
{
    /* Let housekeeping update the gauge. */
    fake_env_advance(&hosting->fake, 1000);
    hosting_tick(hosting);
    return fake_env_metric(&hosting->fake, "shardhost_pending_bytes");
}

/* Simulates a stalled disk by not running any jobs. */
Test(shardhost_group_commit, stalled_disk_buffers_at_most_two_group_commits)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);
    (void)hosting_send_put(&hosting, "a", "1");

    /* Start a group commit that never completes. */
    hosting_tick(&hosting);
    uint64_t bytes[4];
    for (size_t i = 0; i < NK_COUNT_OF(bytes); i++) {
        for (size_t j = 0; j < 48; j++) {
            (void)send_large_put(&hosting);
        }

        /* This advances the clock by a second, so all requests expire. */
        bytes[i] = pending_bytes(&hosting);
    }
    /* Each proposed entry counts twice, because the log stages a copy. */
    cr_expect_leq(bytes[0], 2 * (NK_GROUP_COMMIT_BYTES_MAX + 2 * NK_MIB));
    cr_expect_geq(bytes[0], 2 * NK_GROUP_COMMIT_BYTES_MAX);
    cr_expect_eq(bytes[3], bytes[0]);
    cr_expect_eq(fake_env_metric(&hosting.fake, "shardhost_pending_requests"), 0);
    hosting_settle(&hosting);
    cr_expect_lt(pending_bytes(&hosting), NK_MIB);
    uint64_t put = hosting_send_put(&hosting, "a", "2");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}

Test(shardhost_group_commit, deferred_writes_use_later_group_commits)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    uint64_t before = fake_env_metric(&hosting.fake, "wal_bytes_total");
    uint64_t puts[80];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = send_large_put(&hosting);
    }
    size_t commits = 0;
    uint64_t written = before;
    while (fake_env_run_jobs(&hosting.fake) > 0) {
        hosting_tick(&hosting);
        uint64_t now = fake_env_metric(&hosting.fake, "wal_bytes_total");
        cr_expect_leq(now - written, NK_GROUP_COMMIT_BYTES_MAX + 2 * NK_MIB);

        /* Ignore the small commits that only record released positions. */
        commits += now - written > NK_MIB;
        written = now;
    }
    cr_expect_eq(commits, 3);
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        cr_expect_eq(hosting_err(&hosting, puts[i]), NK_OK, "put %zu", i);
    }
    hosting_close(&hosting);
}

Test(shardhost_group_commit, rejects_writes_beyond_the_memory_budget)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    uint64_t puts[300];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = send_large_put(&hosting);
    }
    hosting_tick(&hosting);
    size_t refused = 0;
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        if (hosting_reply(&hosting, puts[i]) != NULL) {
            cr_expect_eq(hosting_err(&hosting, puts[i]), NK_BUSY);
            refused++;
        }
    }
    /* Each proposed entry counts twice, because the log stages a copy. */
    size_t taken_max = (NK_DEFER_BYTES_MAX - NK_GROUP_COMMIT_BYTES_MAX) / NK_MIB;
    cr_expect_geq(refused, NK_COUNT_OF(puts) - taken_max - 1);
    cr_expect_leq(refused, NK_COUNT_OF(puts) - taken_max + 4);

    /* The remaining budget is reserved for gets. */
    uint64_t get = hosting_send_get(&hosting, "first", "");
    hosting_tick(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "1");
    hosting_close(&hosting);
}

Test(shardhost_group_commit, retries_when_the_worker_queue_is_full)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    fake_env_fail(&hosting.fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    cr_expect_null(hosting_reply(&hosting, put));
    fake_env_advance(&hosting.fake, 1);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}
