/* Tests startup, shutdown and I/O errors at every disk operation. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/shardhost.h"
#include "services/shardhost/shutdown.h"

#include "test_host.h"

TestSuite(shardhost_role, .timeout = 120);

static const struct nk_role_ops *const ops = &shardhost_role_ops;

Test(shardhost_role, rejects_data_with_a_different_shard_count)
{
    struct test_host node;
    test_host_open(&node);
    test_host_settle(&node);
    ops->deinit(&node.role);
    fake_env_restart(&node.fake);
    node.fake.config.cluster.total_shards = 32;
    const char *reason;
    cr_expect_eq(test_host_try_start(&node, &reason), NK_INVALID);
    cr_expect_null(node.role);
    cr_expect_not_null(strstr(reason, "created with 16 shards, but the configuration specifies 32"),
                       "%s", reason);
    fake_env_close(&node.fake);
}

Test(shardhost_role, identity_io_error_fails_startup)
{
    static const struct {
        enum fake_env_call call;
        enum nk_err err;
    } cases[] = {
        {FAKE_ENV_META_GET, NK_IO}, {FAKE_ENV_META_PUT, NK_IO}, {FAKE_ENV_META_PUT, NK_NO_SPACE}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        fake_env_open(&node.fake);
        /* The first metadata read comes from the bus. */
        uint64_t nth = cases[i].call == FAKE_ENV_META_GET ? 2 : 1;
        fake_env_fail(&node.fake, cases[i].call, nth, cases[i].err);
        const char *reason;
        cr_expect_eq(test_host_try_start(&node, &reason), cases[i].err, "case %zu", i);
        cr_expect_null(node.role, "case %zu", i);
        cr_expect_not_null(strstr(reason, "identity"), "case %zu", i);
        fake_env_close(&node.fake);
    }
    struct test_host node;
    fake_env_open(&node.fake);
    const struct nk_meta *meta = &node.fake.env.meta;
    cr_assert_eq(
        meta->ops->put(meta->ctx, nk_bytes_of_string("identity"), nk_bytes_of_string("short")),
        NK_OK);
    const char *reason;
    cr_expect_eq(test_host_try_start(&node, &reason), NK_CORRUPT);
    fake_env_close(&node.fake);
}

static bool has_table(const struct test_host *node)
{
    struct nk_buf names = {0};
    sim_fs_list(node->fake.fs, "lsm/shard-3", &names);
    nk_buf_append_u8(&names, '\0');
    bool found = strstr((const char *)names.data, ".sst") != NULL;
    nk_buf_deinit(&names);
    return found;
}

static void expect_all_keys(struct test_host *node, size_t count, uint64_t nth)
{
    for (size_t i = 0; i < count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        uint64_t get = test_host_send_get(node, key, "");
        test_host_settle(node);
        cr_assert_str_eq(test_host_value(node, get), test_host_long_value(),
                         "operation %llu: %s is lost", (unsigned long long)nth, key);
    }
}

static bool is_quarantined(struct test_host *node)
{
    uint64_t get = test_host_send_get(node, "k0", "");
    test_host_settle(node);
    return test_host_reply(node, get) != NULL && test_host_err(node, get) == NK_QUARANTINED;
}

/* Fails each disk operation in turn while puts are being served. The process may fail, quarantine
 * the shard or continue, but every acknowledged write must survive a restart. */
Test(shardhost_role, io_errors_lose_no_acknowledged_write)
{
    bool fault_injected = true;
    uint64_t calls = 0;
    for (uint64_t nth = 1; fault_injected; nth++) {
        struct test_host node;
        test_host_open(&node);
        uint64_t before = sim_fs_operations(node.fake.fs);
        sim_fs_fail_at(node.fake.fs, nth, NK_IO);
        size_t acknowledged = test_host_put_many(&node, 6);
        fault_injected = sim_fs_operations(node.fake.fs) >= before + nth;

        /* The operations must have included a flush. */
        cr_expect(fault_injected || has_table(&node));
        const char *reason;
        enum nk_err fault = test_host_fault(&node, &reason);
        /* A shard that failed to open is retried. */
        if (acknowledged < 6 && fault == NK_OK && !is_quarantined(&node)) {
            acknowledged = test_host_put_many(&node, 6);
            cr_expect_eq(acknowledged, 6, "operation %llu: %zu acknowledged",
                         (unsigned long long)nth, acknowledged);
        }
        if (fault != NK_OK) {
            cr_expect_neq(reason[0], '\0');
            cr_expect_eq(nk_health_status(node.fake.context.health), NK_UNHEALTHY);
        }
        test_host_kill(&node);
        cr_assert_eq(test_host_try_start(&node, &reason), NK_OK, "operation %llu: %s",
                     (unsigned long long)nth, reason);
        test_host_connect_gateway(&node);
        expect_all_keys(&node, acknowledged, nth);
        test_host_close(&node);
        calls = nth;
    }

    /* The operations cover opening the shard, group commits, and a flush with its manifest
     * update. */
    cr_expect_gt(calls, 30);
}

/* Fails each disk operation of the startup in turn. */
Test(shardhost_role, io_errors_during_startup_lose_no_data)
{
    bool fault_injected = true;
    for (uint64_t nth = 1; fault_injected; nth++) {
        struct test_host node;
        test_host_open(&node);
        cr_assert_eq(test_host_put_many(&node, 4), 4);
        test_host_kill(&node);
        uint64_t before = sim_fs_operations(node.fake.fs);
        sim_fs_fail_at(node.fake.fs, nth, NK_IO);
        const char *reason;
        enum nk_err err = test_host_try_start(&node, &reason);
        fault_injected = sim_fs_operations(node.fake.fs) >= before + nth;
        if (err == NK_OK) {
            test_host_kill(&node);
        } else {
            cr_expect_eq(err, NK_IO, "operation %llu: %s", (unsigned long long)nth, reason);
            cr_expect_null(node.role);
            cr_expect_neq(reason[0], '\0');
            sim_fs_kill(node.fake.fs);
        }
        cr_assert_eq(test_host_try_start(&node, &reason), NK_OK, "operation %llu: %s",
                     (unsigned long long)nth, reason);
        test_host_connect_gateway(&node);
        expect_all_keys(&node, 4, nth);
        test_host_close(&node);
    }
}

Test(shardhost_role, shutdown_times_out_on_an_unwritable_log)
{
    static const struct {
        enum nk_err err;
        const char *reason;
    } cases[] = {
        {NK_TIMEOUT, "the disk is not responding"},
        {NK_NO_SPACE, "the disk is full"},
        {NK_BUSY, "out of file descriptors"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        enum nk_err err = cases[i].err;
        struct test_host node;
        test_host_open(&node);
        cr_assert_eq(test_host_put_many(&node, 1), 1);
        sim_fs_exhaust_descriptors(node.fake.fs, err == NK_BUSY);

        /* Write more than one 4 MiB log segment. */
        test_host_open_windows(&node);
        for (size_t mib = 0; mib < 5; mib++) {
            (void)test_host_send_put(&node, "a", test_host_large_value());
        }
        test_host_tick(&node);
        ops->stop(node.role);
        const char *reason;
        for (size_t second = 0; second < 3; second++) {
            cr_expect(!ops->stopped(node.role), "%s, second %zu", cases[i].reason, second);
            cr_expect_eq(test_host_fault(&node, &reason), NK_OK);
            if (err == NK_NO_SPACE) {
                (void)test_host_run_jobs_on_full_disk(&node);
            } else if (err == NK_BUSY) {
                (void)fake_env_run_jobs(&node.fake);
            }
            fake_env_advance(&node.fake, 1000);
            test_host_tick(&node);
        }
        cr_expect_eq(test_host_fault(&node, &reason), err);
        cr_expect_not_null(strstr(reason, cases[i].reason), "%s", reason);
        test_host_close(&node);
    }
}

/* Stops the host with two group commits to write. Completes the first one after two seconds, and
 * returns two seconds later. */
static void stop_with_slow_log(struct test_host *node)
{
    test_host_open(node);
    cr_assert_eq(test_host_put_many(node, 1), 1);
    for (size_t i = 0; i < 2; i++) {
        (void)test_host_send_put(node, "a", "1");
        test_host_tick(node);
    }
    ops->stop(node->role);
    fake_env_advance(&node->fake, 2000);
    (void)fake_env_run_jobs(&node->fake);
    test_host_tick(node);
    fake_env_advance(&node->fake, 2000);
    test_host_tick(node);
    cr_expect(!ops->stopped(node->role));
}

Test(shardhost_role, shutdown_waits_for_a_slow_log)
{
    struct test_host node;
    stop_with_slow_log(&node);
    test_host_settle(&node);
    const char *reason;
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    cr_expect(ops->stopped(node.role));
    test_host_close(&node);
}

Test(shardhost_role, shutdown_times_out_on_a_log_that_stalls_late)
{
    struct test_host node;
    stop_with_slow_log(&node);
    const char *reason;
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    cr_expect_eq(shutdown_next_us(node.role), nk_mono_us(&node.fake.env.clock) + NK_US_PER_SEC);
    fake_env_advance(&node.fake, 1000);
    test_host_tick(&node);
    cr_expect_eq(test_host_fault(&node, &reason), NK_TIMEOUT);
    cr_expect_not_null(strstr(reason, "within 3 s"), "%s", reason);
    test_host_close(&node);
}

static void stop_during_read(struct test_host *node)
{
    node->tables.on_read = NULL;
    ops->stop(node->role);
    for (size_t second = 0; second < 3; second++) {
        cr_expect(!ops->stopped(node->role), "second %zu", second);
        fake_env_advance(&node->fake, 1000);
        test_host_tick(node);
    }
    cr_expect(ops->stopped(node->role));
    cr_expect_str_eq(node->fake.log_message,
                     "shutdown timed out waiting for reads, flushes and compactions");
}

Test(shardhost_role, shutdown_does_not_wait_for_a_stalled_read)
{
    struct test_host node;
    test_host_open_cold(&node);
    node.tables.on_read = stop_during_read;
    (void)test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_null(node.tables.on_read, "no table was read");
    const char *reason;
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    test_host_close(&node);
}

Test(shardhost_role, shutdown_rejects_new_requests_and_finishes_pending_ones)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    ops->stop(node.role);
    uint64_t late = test_host_send_get(&node, "a", "");
    cr_expect(!ops->stopped(node.role));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, late), NK_UNAVAILABLE);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    cr_expect(ops->stopped(node.role));
    const char *reason;
    cr_expect(!nk_health_ready(node.fake.context.health, &reason));
    cr_expect_str_eq(reason, "stopping");
    test_host_close(&node);
}

/* After a flush, the engine requests timer wakeups to release memory gradually. A stopping host no
 * longer runs the engine, so it must ignore that deadline or it would spin. */
Test(shardhost_role, shutdown_does_not_busy_wait)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    for (int i = 0; fake_env_metric(&node.fake, "lsm_flushes_total") == 0; i++) {
        cr_assert_lt(i, 100);
        (void)test_host_send_put(&node, "k", test_host_long_value());
        test_host_tick(&node);
        (void)fake_env_run_jobs(&node.fake);
    }
    (void)test_host_send_put(&node, "k", "last");
    ops->stop(node.role);
    for (int i = 0; i < 100; i++) {
        fake_env_advance(&node.fake, 10);
        uint64_t next_us = ops->tick(node.role);
        cr_expect(next_us > nk_mono_us(&node.fake.env.clock), "%d", i);
    }
    cr_expect(!ops->stopped(node.role));
    test_host_settle(&node);
    cr_expect(ops->stopped(node.role));
    test_host_close(&node);
}
