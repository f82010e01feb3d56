/* Tests backpressure. Writes that outpace the LSM trees are deferred without delaying gets or other
 * shards. */

#include <criterion/criterion.h>

#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_deferred, .timeout = 60);

static const struct nk_role_ops *const ops = &shardhost_role_ops;

/* Opens a host whose memtables are at their memory limit until the next jobs run. */
static void open_full(struct hosting *hosting)
{
    hosting_open(hosting);
    hosting->fake.config.lsm.write_buffer_total_bytes = NK_MIB / 2;
    hosting_restart(hosting);
    (void)hosting_send_put(hosting, "old", "0");
    (void)hosting_send_put(hosting, "large", hosting_large_value());
    do {
        (void)fake_env_run_jobs(&hosting->fake);
        hosting_tick(hosting);
    } while (hosting_reply(hosting, hosting->id_next - 1) == NULL);
}

/* Makes the disk fall below its reserve without running any queued jobs. */
static void fall_below_reserve(struct hosting *hosting)
{
    uint64_t used = sim_fs_used(hosting->fake.fs);

    /* The reserve must be less than half of the disk to take effect. */
    hosting->fake.config.disk.reserve_bytes = used - used / 16;
    sim_fs_limit_space(hosting->fake.fs, 2 * used - used / 10);
    disk_look(&((struct host *)hosting->role)->disk);
}

static void expect_value(struct hosting *hosting, const char *key, const char *value)
{
    uint64_t get = hosting_send_get(hosting, key, "");
    hosting_settle(hosting);
    cr_expect_str_eq(hosting_value(hosting, get), value);
}

Test(shardhost_deferred, defers_writes_in_order_until_memory_is_available)
{
    struct hosting hosting;
    open_full(&hosting);
    uint64_t writes[] = {
        hosting_send_put(&hosting, "a", "1"),
        hosting_send_put(&hosting, "a", "2"),
        hosting_send_put(&hosting, "b", "1"),
        hosting_send_delete(&hosting, "b"),
    };
    uint64_t get = hosting_send_get(&hosting, "old", "");
    hosting_tick(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "0");
    for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
        cr_expect_null(hosting_reply(&hosting, writes[i]), "write %zu", i);
    }
    hosting_settle(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
        cr_expect_eq(hosting_err(&hosting, writes[i]), NK_OK, "write %zu", i);
    }
    expect_value(&hosting, "a", "2");
    expect_value(&hosting, "b", "");
    hosting_close(&hosting);
}

/* The shard's second memtable fills up before the first one has been flushed. */
Test(shardhost_deferred, slow_shard_does_not_delay_other_shards)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting.fake.config.lsm.l0_slowdown_files = 1;
    hosting.fake.config.lsm.l0_stop_files = 2;
    hosting_restart(&hosting);
    hosting.shard = HOSTING_SHARD + 1;
    (void)hosting_send_put(&hosting, "a", "0");
    hosting.shard = HOSTING_SHARD;
    (void)hosting_send_put(&hosting, "a", "0");
    hosting_settle(&hosting);
    for (size_t i = 0; i < 6; i++) {
        (void)hosting_send_put(&hosting, "k", hosting_long_value());
    }
    hosting_tick(&hosting);
    (void)fake_env_run_jobs(&hosting.fake);

    /* Apply the writes. */
    hosting_tick(&hosting);
    uint64_t behind = hosting_send_put(&hosting, "a", "1");
    hosting.shard = HOSTING_SHARD + 1;
    uint64_t other = hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    (void)fake_env_run_jobs(&hosting.fake);
    hosting_tick(&hosting);
    cr_expect_null(hosting_reply(&hosting, behind));
    cr_expect_eq(hosting_err(&hosting, other), NK_OK);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, behind), NK_OK);
    hosting_close(&hosting);
}

/* The values together exceed the shard's limit on unapplied entries. */
Test(shardhost_deferred, accepts_more_large_values_than_the_shard_limit)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);
    uint64_t puts[40];
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        puts[i] = hosting_send_put(&hosting, "large", hosting_large_value());
    }
    hosting_settle(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(puts); i++) {
        cr_expect_eq(hosting_err(&hosting, puts[i]), NK_OK, "put %zu", i);
    }
    hosting_close(&hosting);
}

/* Requests sent by the fixture have a timeout of one second. */
Test(shardhost_deferred, rejects_deferred_write_before_its_deadline)
{
    struct hosting hosting;
    open_full(&hosting);

    /* Align the test with the once-per-second update of the metrics. */
    fake_env_advance(&hosting.fake, 900);
    uint64_t put = hosting_send_put(&hosting, "old", "1");
    uint64_t refused_us = hosting.fake.now_us + 750 * NK_US_PER_MS;
    fake_env_advance(&hosting.fake, 749);
    cr_expect_leq(ops->tick(hosting.role), refused_us, "nothing else may happen until then");
    cr_expect_null(hosting_reply(&hosting, put));
    cr_expect_eq(fake_env_metric(&hosting.fake, "shardhost_deferred_writes"), 1);
    fake_env_advance(&hosting.fake, 1);
    hosting_tick(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_BUSY);
    expect_value(&hosting, "old", "0");
    hosting_close(&hosting);
}

Test(shardhost_deferred, fails_deferred_writes_that_cannot_succeed)
{
    enum { CANCELLED, STOPPED, NO_ROOM, QUARANTINED, COUNT };
    static const enum nk_err errors[COUNT] = {NK_OK, NK_UNAVAILABLE, NK_NO_SPACE, NK_QUARANTINED};
    for (size_t i = 0; i < COUNT; i++) {
        struct hosting hosting;
        open_full(&hosting);
        fake_env_advance(&hosting.fake, 900);
        uint64_t put = hosting_send_put(&hosting, "old", "1");
        uint64_t removal = hosting_send_delete(&hosting, "large");
        hosting_tick(&hosting);
        if (i == CANCELLED) {
            hosting_cancel(&hosting, &put, 1);
        } else if (i == STOPPED) {
            ops->stop(hosting.role);
        } else if (i == NO_ROOM) {
            fall_below_reserve(&hosting);
        } else {
            sim_fs_fail_at(hosting.fake.fs, 1, NK_IO);
            (void)fake_env_run_jobs(&hosting.fake);
        }
        hosting_tick(&hosting);
        if (i == CANCELLED) {
            cr_expect_null(hosting_reply(&hosting, put));
        } else {
            cr_expect_eq(hosting_err(&hosting, put), errors[i], "case %zu", i);
        }
        hosting_settle(&hosting);
        bool goes_on = i == CANCELLED || i == NO_ROOM;
        cr_expect_eq(hosting_err(&hosting, removal), goes_on ? NK_OK : errors[i], "case %zu", i);
        hosting_restart(&hosting);
        expect_value(&hosting, "old", "0");
        hosting_close(&hosting);
    }
}
