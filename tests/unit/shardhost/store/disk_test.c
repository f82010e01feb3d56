/* Tests full disks, stalled disks and file descriptor exhaustion. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/store/disk.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_disk, .timeout = 60);

#define WARNINGS(hosting) ((hosting)->fake.log_counts[NK_LOG_WARN])

Test(shardhost_disk, accepts_puts_on_a_disk_smaller_than_the_reserve)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    hosting.fake.config.disk.reserve_bytes = 256 * NK_MIB;
    sim_fs_limit_space(hosting.fake.fs, 100 * NK_MIB);
    fake_env_advance(&hosting.fake, 1000);
    hosting_settle(&hosting);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
    cr_expect_eq(WARNINGS(&hosting), 1);
    cr_expect_not_null(strstr(hosting.fake.log_message, "disk.reserve_bytes is more than half"));
    uint64_t put = hosting_send_put(&hosting, "k0", "other");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}

Test(shardhost_disk, rejects_only_puts_below_the_reserve)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    uint64_t used = sim_fs_used(hosting.fake.fs);
    hosting.fake.config.disk.reserve_bytes = used / 2;
    sim_fs_limit_space(hosting.fake.fs, used + used / 2 - 1);
    fake_env_advance(&hosting.fake, 1000);
    hosting_settle(&hosting);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_DEGRADED);
    uint64_t put = hosting_send_put(&hosting, "k0", "other");
    uint64_t get = hosting_send_get(&hosting, "k0", "");
    uint64_t deleted = hosting_send(&hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE,
                                    nk_bytes_of_string("\x0a\x01x"));
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_NO_SPACE);
    cr_expect_str_eq(hosting_value(&hosting, get), hosting_long_value());
    cr_expect_eq(hosting_err(&hosting, deleted), NK_OK);

    /* The host must recover by itself within a second. */
    hosting.fake.config.disk.reserve_bytes = 0;
    fake_env_advance(&hosting.fake, 1000);
    hosting_settle(&hosting);
    put = hosting_send_put(&hosting, "k0", "other");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
    hosting_close(&hosting);
}

/* Opens a host with 40 MiB of free space and large memtables, so that most data stays in the
 * log. */
static void open_small_disk(struct hosting *hosting, uint64_t reserve_bytes)
{
    hosting_open_leading(hosting);
    hosting->fake.config.lsm.memtable_bytes = 8 * NK_MIB;
    hosting->fake.config.lsm.write_buffer_total_bytes = 16 * NK_MIB;
    hosting->fake.config.disk.reserve_bytes = reserve_bytes;
    hosting_restart(hosting);
    sim_fs_limit_space(hosting->fake.fs, sim_fs_used(hosting->fake.fs) + 40 * NK_MIB);
    fake_env_advance(&hosting->fake, 1000);
    hosting_settle(hosting);
}

/* Returns key number `i` and selects its shard, round-robin. */
static const char *choose_key(struct hosting *hosting, size_t i)
{
    static char key[32];
    (void)snprintf(key, sizeof key, "large%zu", i);
    hosting->shard = (uint32_t)(i % hosting->fake.config.cluster.total_shards);
    return key;
}

/* Returns an incompressible value of 1 MiB. */
static const char *random_value(void)
{
    static char value[NK_MIB];
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i + 1 < sizeof value; i++) {
        value[i] = (char)nk_prng_between(&prng, 1, 127);
    }
    return value;
}

/* Writes large values without advancing the clock until a put is rejected. Returns the number of
 * successful puts. */
static size_t fill(struct hosting *hosting)
{
    const char *value = random_value();
    for (size_t i = 0;; i++) {
        uint64_t put = hosting_send_put(hosting, choose_key(hosting, i), value);
        while (fake_env_run_jobs(&hosting->fake) > 0 || hosting_reply(hosting, put) == NULL) {
            hosting_tick(hosting);
        }
        if (hosting_err(hosting, put) != NK_OK) {
            cr_assert_eq(hosting_err(hosting, put), NK_NO_SPACE);
            return i;
        }
    }
}

Test(shardhost_disk, disk_full_message_explains_the_shortage)
{
    struct disk disk = {
        .free_bytes = 20, .reserve_bytes = 30, .flush_bytes = 50, .below_reserve = true};
    cr_expect_str_eq(disk_full_message(&disk), "DISK_FULL: 20 bytes are free, the reserve is 30");
    disk.free_bytes = 40;
    cr_expect_str_eq(disk_full_message(&disk),
                     "DISK_FULL: 40 bytes are free, the reserve is 30, flushes need 50");
}

/* The clock does not advance, so the periodic space check never runs. The log must still free its
 * space in time. */
Test(shardhost_disk, a_fast_writer_fills_the_disk_up_to_the_reserve)
{
    struct hosting hosting;
    open_small_disk(&hosting, 16 * NK_MIB);
    size_t count = fill(&hosting);
    cr_expect_geq(count, 20);
    cr_expect_leq(count, 28);
    hosting_close(&hosting);
}

Test(shardhost_disk, accepts_deletes_on_a_full_disk_without_a_reserve)
{
    struct hosting hosting;
    open_small_disk(&hosting, 0);
    size_t count = fill(&hosting);
    for (size_t i = 0; i < count; i++) {
        uint64_t deleted = hosting_send_delete(&hosting, choose_key(&hosting, i));
        hosting_settle(&hosting);
        cr_assert_eq(hosting_err(&hosting, deleted), NK_OK, "delete %zu of %zu", i, count);
    }
    for (size_t i = 0; i < 30; i++) {
        fake_env_advance(&hosting.fake, 1000);
        hosting_settle(&hosting);
    }
    cr_expect_geq(fill(&hosting), count - 2);
    hosting_close(&hosting);
}

/* Sends a put that is large enough to extend the log file beyond its preallocated space. */
static uint64_t send_large_put(struct hosting *hosting, const char *key)
{
    static char value[100 * 1000 + 1];
    memset(value, 'x', sizeof value - 1);
    return hosting_send_put(hosting, key, value);
}

/* No reserve is configured, but the log write fails for lack of space. Only a successful group
 * commit may clear the condition, whatever the measured free space is. */
Test(shardhost_disk, rejects_puts_until_a_failed_group_commit_succeeds)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    uint64_t put = send_large_put(&hosting, "a");
    for (size_t i = 0; i < 3; i++) {
        /* Start or retry the group commit. */
        hosting_tick(&hosting);
        cr_assert_geq(hosting_run_jobs_without_room(&hosting), 1, "try %zu", i);
        fake_env_advance(&hosting.fake, 999);
        hosting_tick(&hosting);
        cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_DEGRADED, "try %zu", i);
        uint64_t refused = hosting_send_put(&hosting, "b", "1");
        hosting_tick(&hosting);
        cr_expect_eq(hosting_err(&hosting, refused), NK_NO_SPACE, "try %zu", i);
        cr_expect_eq(WARNINGS(&hosting), 1, "try %zu", i);
        fake_env_advance(&hosting.fake, 1);
    }
    hosting_settle(&hosting);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
    cr_expect_eq(WARNINGS(&hosting), 2);
    cr_expect_str_eq(hosting.fake.log_message, "disk has room again: it takes puts");
    uint64_t taken = hosting_send_put(&hosting, "b", "2");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, taken), NK_OK);
    cr_expect(hosting_reply(&hosting, put) == NULL || hosting_err(&hosting, put) == NK_OK);
    hosting_close(&hosting);
}

/* Fails each disk operation in turn with NK_NO_SPACE. Each episode must log its start and its end,
 * and puts must succeed afterward. */
Test(shardhost_disk, logs_disk_full_and_recovery_once)
{
    bool met = true;
    size_t episodes = 0;
    for (uint64_t nth = 1; met; nth++) {
        struct hosting hosting;
        hosting_open(&hosting);
        cr_assert_eq(hosting_put_many(&hosting, 1), 1);
        uint64_t before = sim_fs_operations(hosting.fake.fs);
        sim_fs_fail_at(hosting.fake.fs, nth, NK_NO_SPACE);
        (void)hosting_put_many(&hosting, 6);
        met = sim_fs_operations(hosting.fake.fs) >= before + nth;
        uint64_t begun = WARNINGS(&hosting);
        cr_expect_leq(begun, 2, "operation %llu", (unsigned long long)nth);
        episodes += begun > 0;
        for (size_t i = 0; i < 3; i++) {
            fake_env_advance(&hosting.fake, 1000);
            hosting_settle(&hosting);
        }
        cr_expect_eq(WARNINGS(&hosting), begun > 0 ? 2 : 0, "operation %llu",
                     (unsigned long long)nth);
        cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
        cr_expect_eq(hosting_put_many(&hosting, 6), 6, "operation %llu", (unsigned long long)nth);
        hosting_close(&hosting);
    }
    cr_expect_gt(episodes, 3);
}

/* Flushes, group commits and reads are postponed, and no shard is quarantined. */
Test(shardhost_disk, descriptor_exhaustion_postpones_work_without_quarantine)
{
    struct hosting hosting;
    const char *reason;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 6), 6);
    hosting_restart_cold(&hosting);
    uint64_t before = WARNINGS(&hosting);
    sim_fs_exhaust_descriptors(hosting.fake.fs, true);
    uint64_t get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, get), NK_BUSY);
    cr_expect_eq(WARNINGS(&hosting), before + 1);
    cr_expect_str_eq(hosting.fake.log_message,
                     "no free file descriptor or kernel memory: work is put off");
    (void)hosting_put_many(&hosting, 6);
    cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK);
    sim_fs_exhaust_descriptors(hosting.fake.fs, false);
    for (size_t i = 0; i < 3; i++) {
        fake_env_advance(&hosting.fake, 1000);
        hosting_settle(&hosting);
    }
    cr_expect_eq(hosting_put_many(&hosting, 6), 6);
    get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), hosting_long_value());
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], 0);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
    hosting_close(&hosting);
}

/* After a restart, applying the delete requires a disk read. */
Test(shardhost_disk, apply_waits_for_a_file_descriptor)
{
    struct hosting hosting;
    const char *reason;
    hosting_open_cold(&hosting);
    uint64_t drop = hosting_send_delete(&hosting, "k0");
    hosting_settle(&hosting);
    cr_assert_eq(hosting_err(&hosting, drop), NK_OK);
    hosting_restart(&hosting);
    sim_fs_exhaust_descriptors(hosting.fake.fs, true);
    fake_env_advance(&hosting.fake, 500);
    uint64_t put = hosting_send_put(&hosting, "new", "1");
    hosting_settle(&hosting);
    uint64_t get = hosting_send_get(&hosting, "new", "");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK, "%s", reason);
    cr_expect_null(hosting_reply(&hosting, put));
    cr_expect_null(hosting_reply(&hosting, get));
    sim_fs_exhaust_descriptors(hosting.fake.fs, false);
    fake_env_advance(&hosting.fake, 500);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    cr_expect_str_eq(hosting_value(&hosting, get), "1");
    get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "");
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], 0);
    hosting_close(&hosting);
}

/* Fails each disk operation in turn with NK_BUSY. */
Test(shardhost_disk, recovers_from_brief_descriptor_exhaustion)
{
    bool met = true;
    for (uint64_t nth = 1; met; nth++) {
        struct hosting hosting;
        const char *reason;
        hosting_open(&hosting);
        cr_assert_eq(hosting_put_many(&hosting, 1), 1);
        uint64_t before = sim_fs_operations(hosting.fake.fs);
        sim_fs_fail_at(hosting.fake.fs, nth, NK_BUSY);
        (void)hosting_put_many(&hosting, 6);
        met = sim_fs_operations(hosting.fake.fs) >= before + nth;
        for (size_t i = 0; i < 3; i++) {
            fake_env_advance(&hosting.fake, 1000);
            hosting_settle(&hosting);
        }
        cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK, "operation %zu", (size_t)nth);
        cr_expect_eq(hosting_put_many(&hosting, 6), 6, "operation %zu", (size_t)nth);
        cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
        hosting_close(&hosting);
    }
}

Test(shardhost_disk, stalled_group_commit_degrades_health_and_rejects_writes)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    for (size_t i = 0; i < 8; i++) {
        fake_env_advance(&hosting.fake, 1000);
        hosting_tick(&hosting);
        bool stalled = i >= 4;
        cr_expect_eq(nk_health_status(hosting.fake.context.health),
                     stalled ? NK_DEGRADED : NK_HEALTHY, "second %zu", i + 1);
        cr_expect_eq(fake_env_metric(&hosting.fake, "shardhost_disk_stalled"), stalled);
        cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], stalled, "second %zu", i + 1);
    }
    uint64_t put = hosting_send_put(&hosting, "b", "1");
    uint64_t get = hosting_send_get(&hosting, "k0", "stale_ok");
    hosting_tick(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_BUSY);
    cr_expect_str_eq(hosting_value(&hosting, get), hosting_long_value());
    hosting_settle(&hosting);
    cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_HEALTHY);
    cr_expect_eq(fake_env_metric(&hosting.fake, "shardhost_disk_stalled"), 0);
    cr_expect_eq(WARNINGS(&hosting), 1);
    put = hosting_send_put(&hosting, "b", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}

/* The clock advances during a tick, so a group commit can start later than the tick's timestamp. */
Test(shardhost_disk, new_group_commit_is_not_a_stall)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting.fake.us_per_clock_read = 1;
    cr_expect_eq(hosting_put_many(&hosting, 6), 6);
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], 0);
    cr_expect_eq(WARNINGS(&hosting), 0);
    hosting_close(&hosting);
}

/* Requests that need the log are rejected immediately while it is not writable, even during a
 * retry. */
Test(shardhost_disk, unwritable_log_rejects_requests_immediately)
{
    for (size_t i = 0; i < 2; i++) {
        /* The disk is stalled in the first round and full in the second. */
        bool full = i == 1;
        struct hosting hosting;
        hosting_open(&hosting);
        (void)hosting_send_put(&hosting, "small", "1");
        (void)hosting_send_put_for(&hosting, "expired", 500);
        hosting_settle(&hosting);
        (void)send_large_put(&hosting, "a");
        hosting_tick(&hosting);

        /* The group commit keeps failing or remains stalled. */
        for (size_t second = 0; second < 6; second++) {
            if (full) {
                (void)hosting_run_jobs_without_room(&hosting);
            }
            fake_env_advance(&hosting.fake, 1000);
            hosting_tick(&hosting);
        }
        enum nk_err err = full ? NK_NO_SPACE : NK_BUSY;
        const char *message = full ? "DISK_FULL: " : "OVERLOADED: the disk does not keep up";
        uint64_t refused[] = {
            hosting_send_put(&hosting, "b", "1"),
            hosting_send_delete(&hosting, "small"),
            hosting_send_get(&hosting, "expired", ""),
            (hosting.shard++, hosting_send_put(&hosting, "in a shard that nobody has used", "1")),
        };
        hosting_tick(&hosting);
        for (size_t j = 0; j < NK_COUNT_OF(refused); j++) {
            cr_expect_eq(hosting_err(&hosting, refused[j]), err, "full %d, request %zu", full, j);
            const char *told = hosting_reply(&hosting, refused[j])->message;
            cr_expect_eq(strncmp(told, message, strlen(message)), 0, "%s", told);
            cr_expect(!full || strstr(told, " bytes are free, the reserve is ") != NULL);
        }
        hosting.shard = HOSTING_SHARD;
        uint64_t get = hosting_send_get(&hosting, "small", "");
        hosting_tick(&hosting);
        cr_expect_str_eq(hosting_value(&hosting, get), "1");
        fake_env_advance(&hosting.fake, 1000);
        hosting_settle(&hosting);
        get = hosting_send_get(&hosting, "expired", "");
        uint64_t deleted = hosting_send_delete(&hosting, "small");
        hosting_settle(&hosting);
        cr_expect_str_eq(hosting_value(&hosting, get), "");
        cr_expect_eq(hosting_err(&hosting, deleted), NK_OK);
        hosting_close(&hosting);
    }
}

static void hang(struct hosting *hosting)
{
    /* Stall only once. */
    hosting->tables.meanwhile = NULL;
    for (size_t i = 0; i < 8; i++) {
        fake_env_advance(&hosting->fake, 1000);
        hosting_tick(hosting);
        bool stalled = i >= 4;
        cr_expect_eq(nk_health_status(hosting->fake.context.health),
                     stalled ? NK_DEGRADED : NK_HEALTHY, "second %zu", i + 1);
        cr_expect_eq(fake_env_metric(&hosting->fake, "shardhost_disk_stalled"), stalled);
        cr_expect_eq(hosting->fake.log_counts[NK_LOG_ERROR], stalled, "second %zu", i + 1);
    }
    uint64_t get = hosting_send_get(hosting, "small", "stale_ok");
    hosting_tick(hosting);
    cr_expect_str_eq(hosting_value(hosting, get), "1");
}

static void expect_recovered(struct hosting *hosting)
{
    cr_expect_null(hosting->tables.meanwhile, "no call was met");
    cr_expect_eq(nk_health_status(hosting->fake.context.health), NK_HEALTHY);
    cr_expect_eq(fake_env_metric(&hosting->fake, "shardhost_disk_stalled"), 0);
    cr_expect_eq(hosting->fake.log_counts[NK_LOG_ERROR], 1);
    cr_expect_eq(WARNINGS(hosting), 1);
    cr_expect_str_eq(hosting->fake.log_message, "disk answers again");
}

Test(shardhost_disk, logs_flush_stall_and_recovery)
{
    struct hosting hosting;
    hosting_open_tables(&hosting);
    (void)hosting_send_put(&hosting, "small", "1");
    hosting_settle(&hosting);
    hosting.tables.meanwhile = hang;
    (void)hosting_put_many(&hosting, 4);
    hosting_settle(&hosting);
    expect_recovered(&hosting);
    cr_expect_gt(fake_env_metric(&hosting.fake, "lsm_flushes_total"), 0);
    hosting_close(&hosting);
}

Test(shardhost_disk, logs_read_stall_and_recovery)
{
    struct hosting hosting;
    hosting_open_cold(&hosting);
    (void)hosting_send_put(&hosting, "small", "1");
    hosting_settle(&hosting);
    hosting.tables.meanwhile = hang;
    (void)hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    expect_recovered(&hosting);
    hosting_close(&hosting);
}

static void two_seconds(struct hosting *hosting)
{
    fake_env_advance(&hosting->fake, 2000);
    hosting_tick(hosting);
    cr_expect_eq(fake_env_metric(&hosting->fake, "shardhost_disk_stalled"), 0);
}

/* A long job is not a stall as long as each of its calls completes. */
Test(shardhost_disk, long_job_with_short_calls_is_not_a_stall)
{
    struct hosting hosting;
    hosting_open_cold(&hosting);
    hosting.tables.meanwhile = two_seconds;

    /* Cause flushes and compactions. */
    (void)hosting_put_many(&hosting, 40);
    cr_expect_gt(hosting.tables.by_workers, 10);
    hosting.tables.meanwhile = NULL;
    hosting_settle(&hosting);
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_ERROR], 0);
    hosting_close(&hosting);
}
