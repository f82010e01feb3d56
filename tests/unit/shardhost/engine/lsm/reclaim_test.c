/* Tests the estimate of when expired records are worth reclaiming. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/engine/lsm/reclaim.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_reclaim, .timeout = 60);

static struct rig rig;

static void commit_at(uint64_t index, uint64_t time_ms)
{
    lsm_commit(rig.db, (struct lsm_sequence){1, index}, time_ms, nk_bytes_of(NULL, 0));
}

/* Writes 100-byte records whose expiry times are evenly distributed between the two times. */
static void write_expiring(uint64_t count, uint64_t from_ms, uint64_t to_ms)
{
    static const uint8_t value[100];
    for (uint64_t i = 0; i < count; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "k%06u", (unsigned)i);
        struct lsm_record record = {
            .key = nk_bytes_of_string(key),
            .value = nk_bytes_of(value, sizeof value),
            .sequence = {1, i + 1},
            .expire_at_ms = from_ms == 0 ? 0 : from_ms + (to_ms - from_ms) * i / count,
        };
        lsm_write(rig.db, &record);
        commit_at(i + 1, 0);
    }
}

static void open_rig(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 4 * NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
}

Test(lsm_reclaim, no_reclaim_time_without_expiring_records)
{
    open_rig();
    cr_expect_eq(lsm_reclaim_time_ms(rig.db), UINT64_MAX);
    write_expiring(100, 0, 0);
    cr_expect_eq(lsm_reclaim_time_ms(rig.db), UINT64_MAX);
    rig_flush(&rig);
    cr_expect_eq(lsm_reclaim_time_ms(rig.db), UINT64_MAX);
    rig_deinit(&rig);
}

Test(lsm_reclaim, reclaim_time_is_when_enough_has_expired)
{
    open_rig();
    write_expiring(1000, 1000000, 2000000);

    /* An idle disk reclaims 5% of the records, and a busy one 25%. */
    uint64_t idle_ms = lsm_reclaim_time_ms(rig.db);
    cr_expect(idle_ms > 1040000 && idle_ms < 1100000, "%llu", (unsigned long long)idle_ms);
    commit_at(1001, idle_ms);
    for (size_t flushed = 0; flushed < 2; flushed++) {
        uint64_t time_ms = lsm_reclaim_time_ms(rig.db);
        cr_expect_gt(time_ms, 1200000, "flushed %zu: %llu", flushed, (unsigned long long)time_ms);
        cr_expect_lt(time_ms, 1500000, "flushed %zu: %llu", flushed, (unsigned long long)time_ms);
        rig_flush(&rig);
    }
    commit_at(1002, 2000000);
    cr_expect_eq(lsm_reclaim_time_ms(rig.db), UINT64_MAX, "all records have already expired");
    rig_deinit(&rig);
}

/* Lets the periodic sweeps of five minutes run, and returns the size of the tables. */
static uint64_t table_bytes_after_sweeps(void)
{
    for (size_t minute = 0; minute < 5; minute++) {
        rig.now_us += 60 * NK_US_PER_SEC;
        cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    }
    return lsm_engine_space(rig.engine).table_bytes;
}

Test(lsm_reclaim, only_an_idle_disk_reclaims_a_tenth_of_the_data)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 4 * NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.compression = LSM_COMPRESSION_NONE;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    write_expiring(2000, 0, 0);
    rig_flush(&rig);
    uint64_t full_bytes = lsm_engine_space(rig.engine).table_bytes;
    for (unsigned i = 0; i < 200; i++) {
        char key[16];
        (void)snprintf(key, sizeof key, "k%06u", 10 * i);
        rig_delete(&rig, 2001 + i, key);
    }
    cr_expect_eq(table_bytes_after_sweeps(), full_bytes);

    /* The queued work starts as soon as the disk is idle, but uses only one of the workers. */
    lsm_engine_set_idle(rig.engine, true);
    cr_assert_eq(lsm_engine_pick(rig.engine, rig.now_us), rig.db);
    cr_expect_null(lsm_engine_pick(rig.engine, rig.now_us));
    lsm_work_ended(rig.db, rig.now_us);
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_lt(lsm_engine_space(rig.engine).table_bytes, full_bytes / 100 * 91);

    /* A single tombstone is not worth a compaction. */
    uint64_t reclaimed_bytes = lsm_engine_space(rig.engine).table_bytes;
    rig_delete(&rig, 3000, "k000001");
    cr_expect_eq(table_bytes_after_sweeps(), reclaimed_bytes);
    rig_deinit(&rig);
}

Test(lsm_reclaim, ephemeral_records_count_with_their_own_size)
{
    /* The table has 100 values of 100 kB, each of which has an ephemeral record of 100 bytes. */
    struct lsm_table_meta meta = {
        .size_bytes = 10010000,
        .record_count = 200,
        .expire_count = 100,
        .expire_min_ms = 40000,
        .expire_max_ms = 50000,
        .ephemeral = {.count = 100, .bytes = 10000, .short_count = 100, .short_expire_ms = 50000},
    };
    cr_expect_eq(lsm_reclaim_expired_bytes(&meta, 39999), 0);
    cr_expect_eq(lsm_reclaim_expired_bytes(&meta, 50000), 10000);

    /* The values expire as well, but much later. */
    meta.expire_count = 200;
    meta.expire_max_ms = 86400000;
    cr_expect_eq(lsm_reclaim_expired_bytes(&meta, 50000), 10000);
    cr_expect_eq(lsm_reclaim_expired_bytes(&meta, 86400000), meta.size_bytes);
}

Test(lsm_reclaim, a_few_large_records_among_small_ones_are_reclaimed_if_their_size_is_stated)
{
    static const uint8_t value[64 * NK_KIB];
    struct lsm_options options = rig_options();
    options.memtable_bytes = 8 * NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.compression = LSM_COMPRESSION_NONE;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    write_expiring(2000, 0, 0);
    for (uint64_t index = 2001; index <= 2040; index++) {
        bool deletes = index > 2020;
        char key[16];
        (void)snprintf(key, sizeof key, "k%06u+", (unsigned)(index % 20 * 100));
        lsm_write(rig.db,
                  &(struct lsm_record){.key = nk_bytes_of_string(key),
                                       .value = nk_bytes_of(value, deletes ? 0 : sizeof value),
                                       .sequence = {1, index},
                                       .tombstone = deletes,
                                       .shadowed_bytes = deletes ? sizeof value : 0});
        commit_at(index, 0);
        if (index == 2020) {
            rig_flush(&rig);
            rig_reopen(&rig);
        }
    }
    cr_expect_lt(table_bytes_after_sweeps(), 400 * NK_KIB);
    rig_deinit(&rig);
}
