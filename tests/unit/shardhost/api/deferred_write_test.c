/* Tests backpressure. Writes that outpace the LSM trees are deferred without delaying gets or other
 * shards. */

#include <criterion/criterion.h>

#include "services/shardhost/engine/lsm/db.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_deferred, .timeout = 60);

static const struct nk_role_ops *const ops = &shardhost_role_ops;

/* Opens a host whose memtables are at their memory limit until the next jobs run. */
static void open_full(struct test_host *node)
{
    test_host_open(node);
    node->fake.config.lsm.write_buffer_total_bytes = NK_MIB / 2;
    test_host_restart(node);
    (void)test_host_send_put(node, "old", "0");
    (void)test_host_send_put(node, "large", test_host_large_value());
    do {
        (void)fake_env_run_jobs(&node->fake);
        test_host_tick(node);
    } while (test_host_reply(node, node->id_next - 1) == NULL);
}

/* Reduces the free disk space to less than the reserve, without running any queued jobs. The
 * shortage exceeds the data, so no flush or compaction could make up for it. */
static void fall_below_reserve(struct test_host *node)
{
    sim_fs_limit_space(node->fake.fs, sim_fs_used_bytes(node->fake.fs) + 8 * NK_MIB);
    sim_fs_set_foreign_bytes(node->fake.fs, 100 * NK_MIB);
    disk_measure_space(&((struct host *)node->role)->disk);
}

static void expect_value(struct test_host *node, const char *key, const char *value)
{
    uint64_t get = test_host_send_get(node, key, "");
    test_host_settle(node);
    cr_expect_str_eq(test_host_value(node, get), value);
}

Test(shardhost_deferred, defers_writes_in_order_until_memory_is_available)
{
    struct test_host node;
    open_full(&node);
    uint64_t writes[] = {
        test_host_send_put(&node, "a", "1"),
        test_host_send_put(&node, "a", "2"),
        test_host_send_put(&node, "b", "1"),
        test_host_send_delete(&node, "b"),
    };
    uint64_t get = test_host_send_get(&node, "old", "");
    test_host_tick(&node);
    cr_expect_str_eq(test_host_value(&node, get), "0");
    for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
        cr_expect_null(test_host_reply(&node, writes[i]), "write %zu", i);
    }
    test_host_settle(&node);
    for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
        cr_expect_eq(test_host_err(&node, writes[i]), NK_OK, "write %zu", i);
    }
    expect_value(&node, "a", "2");
    expect_value(&node, "b", "");
    test_host_close(&node);
}

Test(shardhost_deferred, small_write_overtakes_large_writes_that_the_debt_delays)
{
    struct test_host node;
    test_host_open_leading(&node);
    struct host *host = node.role;

    /* This debt allows about one large value every 100 ms. */
    host->engine->debt_bytes += 8 * node.fake.config.lsm.memtable_bytes;
    for (size_t i = 0; i < 4; i++) {
        (void)test_host_send_put(&node, "large", test_host_large_value());
    }
    node.shard = (node.shard + 1) % host->total_shards;
    cr_assert_eq(host->pending.deferred.count, 3);
    while (host->pending.deferred.count == 3) {
        fake_env_advance(&node.fake, 10);
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
    }
    uint64_t small_put = test_host_send_put(&node, "small", "1");
    for (size_t i = 0; i < 3; i++) {
        test_host_tick(&node);
        (void)fake_env_run_jobs(&node.fake);
    }
    cr_expect_eq(test_host_err(&node, small_put), NK_OK);
    cr_expect_eq(host->pending.deferred.count, 2);
    test_host_close(&node);
}

/* The shard's second memtable fills up before the first one has been flushed. */
Test(shardhost_deferred, slow_shard_does_not_delay_other_shards)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.config.lsm.l0_slowdown_files = 1;
    node.fake.config.lsm.l0_stop_files = 2;
    test_host_restart(&node);
    node.shard = TEST_HOST_SHARD + 1;
    (void)test_host_send_put(&node, "a", "0");
    node.shard = TEST_HOST_SHARD;
    (void)test_host_send_put(&node, "a", "0");
    test_host_settle(&node);
    for (size_t i = 0; i < 6; i++) {
        (void)test_host_send_put(&node, "k", test_host_long_value());
    }
    test_host_tick(&node);
    (void)fake_env_run_jobs(&node.fake);

    /* Apply the writes. */
    test_host_tick(&node);
    uint64_t slow_put = test_host_send_put(&node, "a", "1");
    node.shard = TEST_HOST_SHARD + 1;
    uint64_t other_put = test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    (void)fake_env_run_jobs(&node.fake);
    test_host_tick(&node);
    cr_expect_null(test_host_reply(&node, slow_put));
    cr_expect_eq(test_host_err(&node, other_put), NK_OK);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, slow_put), NK_OK);
    test_host_close(&node);
}

/* The values together exceed the shard's limit on unapplied entries. */
Test(shardhost_deferred, accepts_more_large_values_than_the_shard_limit)
{
    struct test_host node;
    test_host_open_leading(&node);
    uint64_t puts[40];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = test_host_send_put(&node, "large", test_host_large_value());
    }
    test_host_settle(&node);
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        cr_expect_eq(test_host_err(&node, puts[i]), NK_OK, "put %zu", i);
    }
    test_host_close(&node);
}

/* Requests sent by the fixture have a timeout of one second. */
Test(shardhost_deferred, rejects_deferred_write_before_its_deadline)
{
    struct test_host node;
    open_full(&node);

    /* Align the test with the once-per-second update of the metrics. */
    fake_env_advance(&node.fake, 900);
    uint64_t put = test_host_send_put(&node, "old", "1");
    uint64_t rejected_us = node.fake.now_us + 750 * NK_US_PER_MS;
    fake_env_advance(&node.fake, 749);
    cr_expect_leq(ops->tick(node.role), rejected_us,
                  "the tick must request a wakeup by the rejection time");
    cr_expect_null(test_host_reply(&node, put));
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_deferred_writes"), 1);
    fake_env_advance(&node.fake, 1);
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, put), NK_BUSY);
    expect_value(&node, "old", "0");
    test_host_close(&node);
}

Test(shardhost_deferred, fails_deferred_writes_that_cannot_succeed)
{
    enum { CANCELLED, STOPPED, NO_SPACE, QUARANTINED, COUNT };
    static const enum nk_err errors[COUNT] = {NK_OK, NK_UNAVAILABLE, NK_NO_SPACE, NK_QUARANTINED};
    for (size_t i = 0; i < COUNT; i++) {
        struct test_host node;
        open_full(&node);
        fake_env_advance(&node.fake, 900);
        uint64_t put = test_host_send_put(&node, "old", "1");
        uint64_t delete_id = test_host_send_delete(&node, "large");
        test_host_tick(&node);
        if (i == CANCELLED) {
            test_host_cancel(&node, &put, 1);
        } else if (i == STOPPED) {
            ops->stop(node.role);
        } else if (i == NO_SPACE) {
            fall_below_reserve(&node);
        } else {
            sim_fs_fail_at(node.fake.fs, 1, NK_IO);
            (void)fake_env_run_jobs(&node.fake);
        }
        test_host_tick(&node);
        if (i == CANCELLED) {
            cr_expect_null(test_host_reply(&node, put));
        } else {
            cr_expect_eq(test_host_err(&node, put), errors[i], "case %zu", i);
        }
        test_host_settle(&node);
        bool delete_succeeds = i == CANCELLED || i == NO_SPACE;
        cr_expect_eq(test_host_err(&node, delete_id), delete_succeeds ? NK_OK : errors[i],
                     "case %zu", i);
        test_host_restart(&node);
        expect_value(&node, "old", "0");
        test_host_close(&node);
    }
}
