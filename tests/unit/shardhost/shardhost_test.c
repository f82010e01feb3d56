/* Tests startup, shutdown and I/O errors at every disk operation. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/shardhost.h"

#include "hosting.h"

TestSuite(shardhost_role, .timeout = 120);

static const struct nk_role_ops *const ops = &shardhost_role_ops;

Test(shardhost_role, rejects_data_with_a_different_shard_count)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_settle(&hosting);
    ops->deinit(&hosting.role);
    fake_env_restart(&hosting.fake);
    hosting.fake.config.cluster.total_shards = 32;
    const char *reason;
    cr_expect_eq(hosting_try_start(&hosting, &reason), NK_INVALID);
    cr_expect_null(hosting.role);
    cr_expect_not_null(strstr(reason, "created with 16 shards, the configuration says 32"), "%s",
                       reason);
    fake_env_close(&hosting.fake);
}

Test(shardhost_role, identity_io_error_fails_startup)
{
    static const struct {
        enum fake_env_call call;
        enum nk_err err;
    } cases[] = {
        {FAKE_ENV_META_GET, NK_IO}, {FAKE_ENV_META_PUT, NK_IO}, {FAKE_ENV_META_PUT, NK_NO_SPACE}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct hosting hosting;
        fake_env_open(&hosting.fake);
        /* The bus makes the first read. */
        uint64_t nth = cases[i].call == FAKE_ENV_META_GET ? 2 : 1;
        fake_env_fail(&hosting.fake, cases[i].call, nth, cases[i].err);
        const char *reason;
        cr_expect_eq(hosting_try_start(&hosting, &reason), cases[i].err, "case %zu", i);
        cr_expect_null(hosting.role, "case %zu", i);
        cr_expect_not_null(strstr(reason, "identity"), "case %zu", i);
        fake_env_close(&hosting.fake);
    }
    struct hosting hosting;
    fake_env_open(&hosting.fake);
    const struct nk_meta *meta = &hosting.fake.env.meta;
    cr_assert_eq(
        meta->ops->put(meta->ctx, nk_bytes_of_string("identity"), nk_bytes_of_string("short")),
        NK_OK);
    const char *reason;
    cr_expect_eq(hosting_try_start(&hosting, &reason), NK_CORRUPT);
    fake_env_close(&hosting.fake);
}

static bool has_table(const struct hosting *hosting)
{
    struct nk_buf names = {0};
    sim_fs_list(hosting->fake.fs, "lsm/shard-3", &names);
    nk_buf_append_u8(&names, '\0');
    bool found = strstr((const char *)names.data, ".sst") != NULL;
    nk_buf_deinit(&names);
    return found;
}

static void expect_all(struct hosting *hosting, size_t count, uint64_t nth)
{
    for (size_t i = 0; i < count; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        uint64_t get = hosting_send_get(hosting, key, "");
        hosting_settle(hosting);
        cr_assert_str_eq(hosting_value(hosting, get), hosting_long_value(),
                         "operation %llu: %s is lost", (unsigned long long)nth, key);
    }
}

static bool is_quarantined(struct hosting *hosting)
{
    uint64_t get = hosting_send_get(hosting, "k0", "");
    hosting_settle(hosting);
    return hosting_reply(hosting, get) != NULL && hosting_err(hosting, get) == NK_QUARANTINED;
}

/* Fails each disk operation in turn while puts are being served. The process may fail, quarantine
 * the shard or continue, but every acknowledged write must survive a restart. */
Test(shardhost_role, io_errors_lose_no_acknowledged_write)
{
    bool met = true;
    uint64_t calls = 0;
    for (uint64_t nth = 1; met; nth++) {
        struct hosting hosting;
        hosting_open(&hosting);
        uint64_t before = sim_fs_operations(hosting.fake.fs);
        sim_fs_fail_at(hosting.fake.fs, nth, NK_IO);
        size_t answered = hosting_put_many(&hosting, 6);
        met = sim_fs_operations(hosting.fake.fs) >= before + nth;

        /* The operations must have included a flush. */
        cr_expect(met || has_table(&hosting));
        const char *reason;
        enum nk_err fault = hosting_fault(&hosting, &reason);
        /* A shard that failed to open is retried. */
        if (answered < 6 && fault == NK_OK && !is_quarantined(&hosting)) {
            answered = hosting_put_many(&hosting, 6);
            cr_expect_eq(answered, 6, "operation %llu: %zu answered", (unsigned long long)nth,
                         answered);
        }
        if (fault != NK_OK) {
            cr_expect_neq(reason[0], '\0');
            cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_UNHEALTHY);
        }
        hosting_kill(&hosting);
        cr_assert_eq(hosting_try_start(&hosting, &reason), NK_OK, "operation %llu: %s",
                     (unsigned long long)nth, reason);
        hosting_meet(&hosting);
        expect_all(&hosting, answered, nth);
        hosting_close(&hosting);
        calls = nth;
    }

    /* The operations cover opening the shard, group commits, and a flush with its manifest
     * update. */
    cr_expect_gt(calls, 30);
}

/* Fails each disk operation of the startup in turn. */
Test(shardhost_role, io_errors_during_startup_lose_no_data)
{
    bool met = true;
    for (uint64_t nth = 1; met; nth++) {
        struct hosting hosting;
        hosting_open(&hosting);
        cr_assert_eq(hosting_put_many(&hosting, 4), 4);
        hosting_kill(&hosting);
        uint64_t before = sim_fs_operations(hosting.fake.fs);
        sim_fs_fail_at(hosting.fake.fs, nth, NK_IO);
        const char *reason;
        enum nk_err err = hosting_try_start(&hosting, &reason);
        met = sim_fs_operations(hosting.fake.fs) >= before + nth;
        if (err == NK_OK) {
            hosting_kill(&hosting);
        } else {
            cr_expect_eq(err, NK_IO, "operation %llu: %s", (unsigned long long)nth, reason);
            cr_expect_null(hosting.role);
            cr_expect_neq(reason[0], '\0');
            sim_fs_kill(hosting.fake.fs);
        }
        cr_assert_eq(hosting_try_start(&hosting, &reason), NK_OK, "operation %llu: %s",
                     (unsigned long long)nth, reason);
        hosting_meet(&hosting);
        expect_all(&hosting, 4, nth);
        hosting_close(&hosting);
    }
}

Test(shardhost_role, shutdown_times_out_on_an_unwritable_log)
{
    static const struct {
        enum nk_err err;
        const char *reason;
    } obstacles[] = {
        {NK_TIMEOUT, "the disk hangs"},
        {NK_NO_SPACE, "the disk is full"},
        {NK_BUSY, "there is no free file descriptor"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(obstacles); i++) {
        enum nk_err obstacle = obstacles[i].err;
        struct hosting hosting;
        hosting_open(&hosting);
        cr_assert_eq(hosting_put_many(&hosting, 1), 1);
        sim_fs_exhaust_descriptors(hosting.fake.fs, obstacle == NK_BUSY);

        /* Write more than one 4 MiB log segment. */
        for (size_t mib = 0; mib < 5; mib++) {
            (void)hosting_send_put(&hosting, "a", hosting_large_value());
        }
        hosting_tick(&hosting);
        ops->stop(hosting.role);
        const char *reason;
        for (size_t second = 0; second < 3; second++) {
            cr_expect(!ops->stopped(hosting.role), "%s, second %zu", obstacles[i].reason, second);
            cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK);
            if (obstacle == NK_NO_SPACE) {
                (void)hosting_run_jobs_without_room(&hosting);
            } else if (obstacle == NK_BUSY) {
                (void)fake_env_run_jobs(&hosting.fake);
            }
            fake_env_advance(&hosting.fake, 1000);
            hosting_tick(&hosting);
        }
        cr_expect_eq(hosting_fault(&hosting, &reason), obstacle);
        cr_expect_not_null(strstr(reason, obstacles[i].reason), "%s", reason);
        hosting_close(&hosting);
    }
}

static void stop_meanwhile(struct hosting *hosting)
{
    hosting->tables.meanwhile = NULL;
    ops->stop(hosting->role);
    for (size_t second = 0; second < 3; second++) {
        cr_expect(!ops->stopped(hosting->role), "second %zu", second);
        fake_env_advance(&hosting->fake, 1000);
        hosting_tick(hosting);
    }
    cr_expect(ops->stopped(hosting->role));
    cr_expect_str_eq(hosting->fake.log_message,
                     "the stop waits no longer for reads, flushes and compactions");
}

Test(shardhost_role, shutdown_does_not_wait_for_a_stalled_read)
{
    struct hosting hosting;
    hosting_open_cold(&hosting);
    hosting.tables.meanwhile = stop_meanwhile;
    (void)hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_null(hosting.tables.meanwhile, "no call was met");
    const char *reason;
    cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK, "%s", reason);
    hosting_close(&hosting);
}

Test(shardhost_role, shutdown_rejects_new_requests_and_finishes_pending_ones)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    ops->stop(hosting.role);
    uint64_t late = hosting_send_get(&hosting, "a", "");
    cr_expect(!ops->stopped(hosting.role));
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, late), NK_UNAVAILABLE);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    cr_expect(ops->stopped(hosting.role));
    const char *reason;
    cr_expect(!nk_health_ready(hosting.fake.context.health, &reason));
    cr_expect_str_eq(reason, "stopping");
    hosting_close(&hosting);
}

/* After a flush, the engine requests timer wakeups to release memory gradually. A stopping host no
 * longer runs the engine, so it must ignore that deadline or it would spin. */
Test(shardhost_role, shutdown_does_not_busy_wait)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    for (int i = 0; fake_env_metric(&hosting.fake, "lsm_flushes_total") == 0; i++) {
        cr_assert_lt(i, 100);
        (void)hosting_send_put(&hosting, "k", hosting_long_value());
        hosting_tick(&hosting);
        (void)fake_env_run_jobs(&hosting.fake);
    }
    (void)hosting_send_put(&hosting, "k", "last");
    ops->stop(hosting.role);
    for (int i = 0; i < 100; i++) {
        fake_env_advance(&hosting.fake, 10);
        uint64_t next_us = ops->tick(hosting.role);
        cr_expect(next_us > nk_mono_us(&hosting.fake.env.clock), "%d", i);
    }
    cr_expect(!ops->stopped(hosting.role));
    hosting_settle(&hosting);
    cr_expect(ops->stopped(hosting.role));
    hosting_close(&hosting);
}
