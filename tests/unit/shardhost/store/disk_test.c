/* Tests full disks, stalled disks and file descriptor exhaustion. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/engine/kv/command.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/host/host.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_disk, .timeout = 60);

#define WARNINGS(node) ((node)->fake.log_counts[NK_LOG_WARN])

Test(shardhost_disk, accepts_puts_on_a_disk_smaller_than_the_reserve)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    node.fake.config.disk.reserve_bytes = 256 * NK_MIB;
    sim_fs_limit_space(node.fake.fs, 100 * NK_MIB);
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
    cr_expect_eq(WARNINGS(&node), 1);
    cr_expect_not_null(strstr(node.fake.log_message, "disk.reserve_bytes is more than half"));
    uint64_t put = test_host_send_put(&node, "k0", "other");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

Test(shardhost_disk, rejects_only_puts_below_the_reserve)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    uint64_t used = sim_fs_used_bytes(node.fake.fs);
    node.fake.config.disk.reserve_bytes = used / 2;
    sim_fs_limit_space(node.fake.fs, used + used / 2 - 1);
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_DEGRADED);
    uint64_t put = test_host_send_put(&node, "k0", "other");
    uint64_t get = test_host_send_get(&node, "k0", "");
    uint64_t deleted = test_host_send_delete(&node, "x");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_NO_SPACE);
    cr_expect_str_eq(test_host_value(&node, get), test_host_long_value());
    cr_expect_eq(test_host_err(&node, deleted), NK_OK);

    /* The host must recover by itself within a second. */
    node.fake.config.disk.reserve_bytes = 0;
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    put = test_host_send_put(&node, "k0", "other");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
    test_host_close(&node);
}

/* Sends one step of a restore, and returns the result. An import contains one record. */
static enum nk_err run_restore_step(struct test_host *node,
                                    Norikv__Internal__V1__RestoreCommand__Step step,
                                    uint64_t operation)
{
    uint8_t key[] = "key";
    Norikv__Internal__V1__RestoredRecord record = NORIKV__INTERNAL__V1__RESTORED_RECORD__INIT;
    record.key = (ProtobufCBinaryData){sizeof key, key};
    record.session = true;
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = step;
    command.operation = operation;
    command.records = (Norikv__Internal__V1__RestoredRecord *[]){&record};
    command.n_records = step == KV_RESTORE_STEP(IMPORT);
    uint64_t id = test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE,
                                         &command.base);
    test_host_settle(node);
    return test_host_err(node, id);
}

Test(shardhost_disk, closed_shard_can_be_accepted_below_the_reserve)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    cr_assert_eq(run_restore_step(&node, KV_RESTORE_STEP(CLOSE), 1), NK_OK);
    uint64_t used = sim_fs_used_bytes(node.fake.fs);
    node.fake.config.disk.reserve_bytes = used / 2;
    sim_fs_limit_space(node.fake.fs, used + used / 2 - 1);
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_eq(run_restore_step(&node, KV_RESTORE_STEP(IMPORT), 1), NK_NO_SPACE);
    uint64_t accept = test_host_send(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ACCEPT,
                                     (struct nk_bytes){0});
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, accept), NK_OK);

    /* A restore may free space, so it can close a serving shard. The admin process checks first
     * that the backup fits. */
    cr_expect_eq(run_restore_step(&node, KV_RESTORE_STEP(CLOSE), 3), NK_OK);
    test_host_close(&node);
}

/* Opens a host with 40 MiB of free space and large memtables, so that most data stays in the
 * log. */
static void open_small_disk(struct test_host *node, uint64_t reserve_bytes)
{
    test_host_open_leading(node);
    node->fake.config.lsm.memtable_bytes = 8 * NK_MIB;
    node->fake.config.lsm.write_buffer_total_bytes = 16 * NK_MIB;
    node->fake.config.disk.reserve_bytes = reserve_bytes;
    test_host_restart(node);
    sim_fs_limit_space(node->fake.fs, sim_fs_used_bytes(node->fake.fs) + 40 * NK_MIB);
    fake_env_advance(&node->fake, 1000);
    test_host_settle(node);
}

/* Returns key number `i` and selects its shard, round-robin. */
static const char *choose_key(struct test_host *node, size_t i)
{
    static char key[32];
    (void)snprintf(key, sizeof key, "large%zu", i);
    node->shard = (uint32_t)(i % node->fake.config.cluster.total_shards);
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
static size_t fill_disk(struct test_host *node)
{
    const char *value = random_value();
    for (size_t i = 0;; i++) {
        uint64_t put = test_host_send_put(node, choose_key(node, i), value);
        while (fake_env_run_jobs(&node->fake) > 0 || test_host_reply(node, put) == NULL) {
            test_host_tick(node);
        }
        if (test_host_err(node, put) != NK_OK) {
            cr_assert_eq(test_host_err(node, put), NK_NO_SPACE);
            return i;
        }
    }
}

Test(shardhost_disk, disk_full_message_explains_the_shortage)
{
    struct disk disk = {.free_bytes = 20,
                        .reserve_bytes = 30,
                        .usage.flush_bytes = 50,
                        .reserve_shortage.is_lasting = true};
    cr_expect_str_eq(disk_full_message(&disk), "DISK_FULL: 20 bytes are free, the reserve is 30");
    disk.free_bytes = 40;
    cr_expect_str_eq(disk_full_message(&disk),
                     "DISK_FULL: 40 bytes are free, the reserve is 30, flushes need 50");
}

Test(shardhost_disk, the_data_limit_respects_the_watermark_the_reserve_and_other_files)
{
    static const struct {
        uint64_t total_bytes, other_bytes, reserve_bytes, limit_bytes;
    } cases[] = {
        {1000, 0, 20, 850},
        {1000, 300, 20, 550},

        /* The reserve and its margin exceed the space above the watermark. */
        {1000, 0, 200, 750},

        /* Other files exceed the watermark, so a tenth of the remaining space is available. */
        {1000, 900, 16, 8},
        {1000, 990, 16, 0},
    };
    struct nk_config config = {.disk.high_watermark_percent = 85};
    const struct nk_service_context context = {.config = &config};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct disk disk = {.context = &context,
                            .total_bytes = cases[i].total_bytes,
                            .other_bytes = cases[i].other_bytes,
                            .reserve_bytes = cases[i].reserve_bytes};
        cr_expect_eq(disk_data_limit_bytes(&disk), cases[i].limit_bytes, "case %zu", i);
    }
}

/* Measures the disk as if a flush needed all of the free space. */
static void measure_before_large_flush(struct test_host *node)
{
    struct disk *disk = &((struct host *)node->role)->disk;
    disk_set_usage(disk,
                   &(struct disk_usage){.data_bytes = 40 * NK_MIB, .flush_bytes = 40 * NK_MIB});
    disk_measure_space(disk);
}

Test(shardhost_disk, only_puts_wait_while_space_is_being_reclaimed)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    measure_before_large_flush(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    uint64_t deleted = test_host_send_delete(&node, "first");
    test_host_settle(&node);
    cr_expect_null(test_host_reply(&node, put));
    cr_expect_eq(test_host_err(&node, deleted), NK_OK);
    disk_measure_space(&((struct host *)node.role)->disk);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

Test(shardhost_disk, a_flush_may_run_out_of_space_while_space_is_being_reclaimed)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    (void)test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    struct host *host = node.role;
    measure_before_large_flush(&node);

    /* Keep the result of that measurement. */
    host->disk.space_job_running = true;
    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs));
    lsm_request_flush(host->by_shard[node.shard]->db);
    test_host_settle(&node);
    cr_expect(lsm_work_is_paused(host->by_shard[node.shard]->db));
    cr_expect_not(host->disk.full);
    host->disk.space_job_running = false;
    test_host_close(&node);
}

Test(shardhost_disk, a_disk_is_not_full_while_flushes_are_about_to_free_space)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    measure_before_large_flush(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    fake_env_advance(&node.fake, 750);
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, put), NK_BUSY);
    cr_expect_not_null(strstr(test_host_reply(&node, put)->message, "waiting for disk space"));
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);

    /* The flush never finishes. */
    fake_env_advance(&node.fake, 30000);
    put = test_host_send_put(&node, "a", "1");
    measure_before_large_flush(&node);
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, put), NK_NO_SPACE);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_DEGRADED);
    test_host_close(&node);
}

Test(shardhost_disk, pinned_files_yield_only_after_a_measurement_that_includes_them)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    struct disk *disk = &((struct host *)node.role)->disk;
    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs) + 20 * NK_MIB);
    sim_fs_set_foreign_bytes(node.fake.fs, 100 * NK_MIB);
    disk_measure_space(disk);

    /* A flush makes the log obsolete, and a backup pins it. The free space does not change. */
    disk_set_usage(disk,
                   &(struct disk_usage){.obsolete_bytes = 8 * NK_MIB, .pinned_bytes = 8 * NK_MIB});
    cr_expect_not(disk_needs_pinned_space(disk));
    disk_measure_space(disk);
    cr_expect_not(disk_needs_pinned_space(disk));

    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs) + 14 * NK_MIB);
    disk_measure_space(disk);
    cr_expect(disk_needs_pinned_space(disk));

    /* Another holder pins as much as the first one then releases. */
    disk_set_usage(
        disk, &(struct disk_usage){.obsolete_bytes = 16 * NK_MIB, .pinned_bytes = 16 * NK_MIB});
    disk_set_usage(disk,
                   &(struct disk_usage){.obsolete_bytes = 16 * NK_MIB, .pinned_bytes = 8 * NK_MIB});
    cr_expect_not(disk_needs_pinned_space(disk));
    test_host_close(&node);
}

Test(shardhost_disk, files_that_are_deleted_during_a_measurement_do_not_make_the_disk_full)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    struct disk *disk = &((struct host *)node.role)->disk;
    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs) + 12 * NK_MIB);
    sim_fs_set_foreign_bytes(node.fake.fs, 100 * NK_MIB);

    /* The result arrives after the obsolete tables that it includes have been deleted. */
    disk_set_usage(disk, &(struct disk_usage){.obsolete_bytes = 8 * NK_MIB});
    disk_check_space(disk);
    disk_set_usage(disk, &(struct disk_usage){0});
    (void)fake_env_run_jobs(&node.fake);
    cr_assert_lt(disk->free_bytes, disk->reserve_bytes);
    cr_expect_not(disk->full);

    disk_check_space(disk);
    (void)fake_env_run_jobs(&node.fake);
    cr_expect(disk->full);
    test_host_close(&node);
}

/* The clock does not advance, so the periodic space check never runs. The log must still free its
 * space in time. */
Test(shardhost_disk, a_fast_writer_fills_the_disk_up_to_the_reserve)
{
    struct test_host node;
    open_small_disk(&node, 16 * NK_MIB);
    size_t count = fill_disk(&node);
    cr_expect_geq(count, 20);
    cr_expect_leq(count, 28);
    test_host_close(&node);
}

Test(shardhost_disk, accepts_deletes_on_a_full_disk_without_a_reserve)
{
    struct test_host node;
    open_small_disk(&node, 0);
    size_t count = fill_disk(&node);
    for (size_t i = 0; i < count; i++) {
        uint64_t deleted = test_host_send_delete(&node, choose_key(&node, i));
        test_host_settle(&node);
        cr_assert_eq(test_host_err(&node, deleted), NK_OK, "delete %zu of %zu", i, count);
    }
    for (size_t i = 0; i < 30; i++) {
        fake_env_advance(&node.fake, 1000);
        test_host_settle(&node);
    }
    cr_expect_geq(fill_disk(&node), count - 2);
    test_host_close(&node);
}

/* Sends a put that is large enough to extend the log file beyond its preallocated space. */
static uint64_t send_large_put(struct test_host *node, const char *key)
{
    static char value[100 * 1000 + 1];
    memset(value, 'x', sizeof value - 1);
    return test_host_send_put(node, key, value);
}

/* No reserve is configured, but the log write fails for lack of space. Only a successful group
 * commit may clear the condition, whatever the measured free space is. */
Test(shardhost_disk, rejects_puts_until_a_failed_group_commit_succeeds)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    uint64_t put = send_large_put(&node, "a");
    for (size_t i = 0; i < 3; i++) {
        /* Start or retry the group commit. */
        test_host_tick(&node);
        cr_assert_geq(test_host_run_jobs_on_full_disk(&node), 1, "attempt %zu", i);
        fake_env_advance(&node.fake, 999);
        test_host_tick(&node);
        cr_expect_eq(nk_health_status(node.fake.context.health), NK_DEGRADED, "attempt %zu", i);
        uint64_t rejected = test_host_send_put(&node, "b", "1");
        test_host_tick(&node);
        cr_expect_eq(test_host_err(&node, rejected), NK_NO_SPACE, "attempt %zu", i);
        cr_expect_eq(WARNINGS(&node), 1, "attempt %zu", i);
        fake_env_advance(&node.fake, 1);
    }
    test_host_settle(&node);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
    cr_expect_eq(WARNINGS(&node), 2);
    cr_expect_str_eq(node.fake.log_message, "disk space recovered; accepting puts");
    uint64_t accepted = test_host_send_put(&node, "b", "2");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, accepted), NK_OK);
    cr_expect(test_host_reply(&node, put) == NULL || test_host_err(&node, put) == NK_OK);
    test_host_close(&node);
}

/* Fails each disk operation in turn with NK_NO_SPACE. The start and the end of each disk-full
 * condition must be logged, and puts must succeed afterward. */
Test(shardhost_disk, logs_disk_full_and_recovery_once)
{
    bool fault_injected = true;
    size_t episodes = 0;
    for (uint64_t nth = 1; fault_injected; nth++) {
        struct test_host node;
        test_host_open(&node);
        cr_assert_eq(test_host_put_many(&node, 1), 1);
        uint64_t before = sim_fs_operations(node.fake.fs);
        sim_fs_fail_at(node.fake.fs, nth, NK_NO_SPACE);
        (void)test_host_put_many(&node, 6);
        fault_injected = sim_fs_operations(node.fake.fs) >= before + nth;
        uint64_t warnings = WARNINGS(&node);
        cr_expect_leq(warnings, 2, "operation %llu", (unsigned long long)nth);
        episodes += warnings > 0;
        for (size_t i = 0; i < 3; i++) {
            fake_env_advance(&node.fake, 1000);
            test_host_settle(&node);
        }
        cr_expect_eq(WARNINGS(&node), warnings > 0 ? 2 : 0, "operation %llu",
                     (unsigned long long)nth);
        cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
        cr_expect_eq(test_host_put_many(&node, 6), 6, "operation %llu", (unsigned long long)nth);
        test_host_close(&node);
    }
    cr_expect_gt(episodes, 3);
}

/* Flushes, group commits and reads are postponed, and no shard is quarantined. */
Test(shardhost_disk, descriptor_exhaustion_postpones_work_without_quarantine)
{
    struct test_host node;
    const char *reason;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 6), 6);
    test_host_restart_cold(&node);
    uint64_t before = WARNINGS(&node);
    sim_fs_exhaust_descriptors(node.fake.fs, true);
    uint64_t get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, get), NK_BUSY);
    cr_expect_eq(WARNINGS(&node), before + 1);
    cr_expect_str_eq(node.fake.log_message,
                     "out of file descriptors or kernel memory; postponing work");
    (void)test_host_put_many(&node, 6);
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK);
    sim_fs_exhaust_descriptors(node.fake.fs, false);
    for (size_t i = 0; i < 3; i++) {
        fake_env_advance(&node.fake, 1000);
        test_host_settle(&node);
    }
    cr_expect_eq(test_host_put_many(&node, 6), 6);
    get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), test_host_long_value());
    cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], 0);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
    test_host_close(&node);
}

/* After a restart, applying the delete requires a disk read. */
Test(shardhost_disk, apply_waits_for_a_file_descriptor)
{
    struct test_host node;
    const char *reason;
    test_host_open_cold(&node);
    uint64_t drop = test_host_send_delete(&node, "k0");
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, drop), NK_OK);
    test_host_restart(&node);
    sim_fs_exhaust_descriptors(node.fake.fs, true);
    fake_env_advance(&node.fake, 500);
    uint64_t put = test_host_send_put(&node, "new", "1");
    test_host_settle(&node);
    uint64_t get = test_host_send_get(&node, "new", "");
    test_host_settle(&node);
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    cr_expect_null(test_host_reply(&node, put));
    cr_expect_null(test_host_reply(&node, get));
    sim_fs_exhaust_descriptors(node.fake.fs, false);
    fake_env_advance(&node.fake, 500);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    cr_expect_str_eq(test_host_value(&node, get), "1");
    get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), "");
    cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], 0);
    test_host_close(&node);
}

/* Fails each disk operation in turn with NK_BUSY. */
Test(shardhost_disk, recovers_from_brief_descriptor_exhaustion)
{
    bool fault_injected = true;
    for (uint64_t nth = 1; fault_injected; nth++) {
        struct test_host node;
        const char *reason;
        test_host_open(&node);
        cr_assert_eq(test_host_put_many(&node, 1), 1);
        uint64_t before = sim_fs_operations(node.fake.fs);
        sim_fs_fail_at(node.fake.fs, nth, NK_BUSY);
        (void)test_host_put_many(&node, 6);
        fault_injected = sim_fs_operations(node.fake.fs) >= before + nth;
        for (size_t i = 0; i < 3; i++) {
            fake_env_advance(&node.fake, 1000);
            test_host_settle(&node);
        }
        cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "operation %zu", (size_t)nth);
        cr_expect_eq(test_host_put_many(&node, 6), 6, "operation %zu", (size_t)nth);
        cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
        test_host_close(&node);
    }
}

Test(shardhost_disk, stalled_group_commit_degrades_health_and_rejects_writes)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    (void)test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    for (size_t i = 0; i < 8; i++) {
        fake_env_advance(&node.fake, 1000);
        test_host_tick(&node);
        bool stalled = i >= 4;
        cr_expect_eq(nk_health_status(node.fake.context.health), stalled ? NK_DEGRADED : NK_HEALTHY,
                     "second %zu", i + 1);
        cr_expect_eq(fake_env_metric(&node.fake, "shardhost_disk_stalled"), stalled);
        cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], stalled, "second %zu", i + 1);
    }
    uint64_t put = test_host_send_put(&node, "b", "1");
    uint64_t get = test_host_send_get(&node, "k0", "stale_ok");
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, put), NK_BUSY);
    cr_expect_str_eq(test_host_value(&node, get), test_host_long_value());
    test_host_settle(&node);
    cr_expect_eq(nk_health_status(node.fake.context.health), NK_HEALTHY);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_disk_stalled"), 0);
    cr_expect_eq(WARNINGS(&node), 1);
    put = test_host_send_put(&node, "b", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

/* The clock advances during a tick, so a group commit can start later than the tick's timestamp. */
Test(shardhost_disk, new_group_commit_is_not_a_stall)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.us_per_clock_read = 1;
    cr_expect_eq(test_host_put_many(&node, 6), 6);
    cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], 0);
    cr_expect_eq(WARNINGS(&node), 0);
    test_host_close(&node);
}

/* Requests that need the log are rejected immediately while it is not writable, even during a
 * retry. */
Test(shardhost_disk, unwritable_log_rejects_requests_immediately)
{
    for (size_t i = 0; i < 2; i++) {
        /* The disk is stalled in the first round and full in the second. */
        bool full = i == 1;
        struct test_host node;
        test_host_open(&node);
        (void)test_host_send_put(&node, "small", "1");
        (void)test_host_send_put_with_ttl(&node, "expired", 500);
        test_host_settle(&node);
        (void)send_large_put(&node, "a");
        test_host_tick(&node);

        /* The group commit keeps failing or remains stalled. */
        for (size_t second = 0; second < 6; second++) {
            if (full) {
                (void)test_host_run_jobs_on_full_disk(&node);
            }
            fake_env_advance(&node.fake, 1000);
            test_host_tick(&node);
        }
        enum nk_err err = full ? NK_NO_SPACE : NK_BUSY;
        const char *message =
            full ? "DISK_FULL: " : "OVERLOADED: the disk cannot keep up with the write rate";
        uint64_t rejected[] = {
            test_host_send_put(&node, "b", "1"),
            test_host_send_delete(&node, "small"),
            test_host_send_get(&node, "expired", ""),
            (node.shard++, test_host_send_put(&node, "key in an unused shard", "1")),
        };
        test_host_tick(&node);
        for (size_t j = 0; j < NK_COUNT_OF(rejected); j++) {
            cr_expect_eq(test_host_err(&node, rejected[j]), err, "full %d, request %zu", full, j);
            const char *actual = test_host_reply(&node, rejected[j])->message;
            cr_expect_eq(strncmp(actual, message, strlen(message)), 0, "%s", actual);
            cr_expect(!full || strstr(actual, " bytes are free, the reserve is ") != NULL);
        }
        node.shard = TEST_HOST_SHARD;
        uint64_t get = test_host_send_get(&node, "small", "");
        test_host_tick(&node);
        cr_expect_str_eq(test_host_value(&node, get), "1");
        fake_env_advance(&node.fake, 1000);
        test_host_settle(&node);
        get = test_host_send_get(&node, "expired", "");
        uint64_t deleted = test_host_send_delete(&node, "small");
        test_host_settle(&node);
        cr_expect_str_eq(test_host_value(&node, get), "");
        cr_expect_eq(test_host_err(&node, deleted), NK_OK);
        test_host_close(&node);
    }
}

static void stall_call(struct test_host *node)
{
    /* Stall only once. */
    node->tables.on_read = NULL;
    for (size_t i = 0; i < 8; i++) {
        fake_env_advance(&node->fake, 1000);
        test_host_tick(node);

        /* The other workers keep running, for example to record the commit index. */
        (void)fake_env_run_jobs(&node->fake);
        node->fake.in_job = true;
        bool stalled = i >= 4;
        cr_expect_eq(nk_health_status(node->fake.context.health),
                     stalled ? NK_DEGRADED : NK_HEALTHY, "second %zu", i + 1);
        cr_expect_eq(fake_env_metric(&node->fake, "shardhost_disk_stalled"), stalled);
        cr_expect_eq(node->fake.log_counts[NK_LOG_ERROR], stalled, "second %zu", i + 1);
    }
    uint64_t get = test_host_send_get(node, "small", "stale_ok");
    test_host_tick(node);
    cr_expect_str_eq(test_host_value(node, get), "1");
}

static void expect_recovered(struct test_host *node)
{
    cr_expect_null(node->tables.on_read, "no table was read");
    cr_expect_eq(nk_health_status(node->fake.context.health), NK_HEALTHY);
    cr_expect_eq(fake_env_metric(&node->fake, "shardhost_disk_stalled"), 0);
    cr_expect_eq(node->fake.log_counts[NK_LOG_ERROR], 1);
    cr_expect_eq(WARNINGS(node), 1);
    cr_expect_str_eq(node->fake.log_message, "disk stall cleared");
}

Test(shardhost_disk, logs_flush_stall_and_recovery)
{
    struct test_host node;
    test_host_open_tables(&node);
    (void)test_host_send_put(&node, "small", "1");
    test_host_settle(&node);
    node.tables.on_read = stall_call;
    (void)test_host_put_many(&node, 4);
    test_host_settle(&node);
    expect_recovered(&node);
    cr_expect_gt(fake_env_metric(&node.fake, "lsm_flushes_total"), 0);
    test_host_close(&node);
}

Test(shardhost_disk, logs_read_stall_and_recovery)
{
    struct test_host node;
    test_host_open_cold(&node);
    (void)test_host_send_put(&node, "small", "1");

    /* Let the checkpoint be written, so that the stall affects only the read. */
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    node.tables.on_read = stall_call;
    (void)test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    expect_recovered(&node);
    test_host_close(&node);
}

static void delay_call_by_two_seconds(struct test_host *node)
{
    fake_env_advance(&node->fake, 2000);
    test_host_tick(node);
    cr_expect_eq(fake_env_metric(&node->fake, "shardhost_disk_stalled"), 0);

    /* The tick may have started to write a checkpoint, which has its own worker in production. */
    node->tables.on_read = NULL;
    (void)fake_env_run_jobs(&node->fake);
    node->fake.in_job = true;
    node->tables.on_read = delay_call_by_two_seconds;
}

/* A long job is not a stall as long as each of its calls completes. */
Test(shardhost_disk, long_job_with_short_calls_is_not_a_stall)
{
    struct test_host node;
    test_host_open_cold(&node);
    node.tables.on_read = delay_call_by_two_seconds;

    /* Cause flushes and compactions. */
    (void)test_host_put_many(&node, 40);
    cr_expect_gt(node.tables.worker_calls, 10);
    node.tables.on_read = NULL;
    test_host_settle(&node);
    cr_expect_eq(node.fake.log_counts[NK_LOG_ERROR], 0);
    test_host_close(&node);
}
