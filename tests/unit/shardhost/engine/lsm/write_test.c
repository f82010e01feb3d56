/* Tests the size limit of values, and lsm_clear. */

#include <criterion/criterion.h>
#include <signal.h>
#include <stdio.h>

#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_write, .timeout = 60);

static struct rig rig;

static void write_value(size_t size)
{
    static uint8_t value[LSM_VALUE_BYTES_MAX + 1];
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    memset(value, 'v', size);
    struct lsm_record record = {
        .key = nk_bytes_of_string("key"),
        .value = nk_bytes_of(value, size),
        .sequence = {1, 1},
    };
    lsm_write(rig.db, &record);
}

Test(lsm_write, round_trips_largest_value)
{
    struct lsm_entry entry;
    struct nk_buf value = {0};
    write_value(LSM_VALUE_BYTES_MAX);
    rig_commit(&rig, 1);
    rig_flush(&rig);
    rig_reopen(&rig);
    cr_assert_eq(lsm_get(rig.db, nk_bytes_of_string("key"), LSM_DISK, &entry, &value), NK_OK);
    cr_expect_eq(value.size, LSM_VALUE_BYTES_MAX);
    cr_expect_eq(value.data[0], 'v');
    cr_expect_eq(value.data[value.size - 1], 'v');
    nk_buf_deinit(&value);
    rig_deinit(&rig);
}

Test(lsm_write, aborts_on_oversized_value, .signal = SIGABRT)
{
    write_value(LSM_VALUE_BYTES_MAX + 1);
}

/* Writes enough keys to fill several memtables, and performs `slices` slices of background work,
 * which can leave a flush or a compaction unfinished. Returns the last log index. */
static uint64_t write_keys_and_start_work(size_t slices)
{
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    uint64_t index = 0;
    for (size_t round = 0; round < 6; round++) {
        for (size_t i = 0; i < 50; i++) {
            char key[16];
            (void)snprintf(key, sizeof key, "key%zu", i);
            rig_put(&rig, ++index, key, "old");
        }
        lsm_request_flush(rig.db);
    }
    for (size_t i = 0; i < slices && lsm_engine_pick(rig.engine, rig.now_us) != NULL; i++) {
        bool more;
        cr_assert_eq(lsm_work(rig.db, 256, &more), NK_OK);
        lsm_work_ended(rig.db, rig.now_us);
    }
    rig_put(&rig, ++index, "unflushed", "old");
    return index;
}

static void expect_only_new_key(void)
{
    cr_expect_str_eq(rig_get(&rig, "key0"), "new");
    cr_expect_str_eq(rig_get(&rig, "key1"), "");
    cr_expect_str_eq(rig_get(&rig, "unflushed"), "");
}

Test(lsm_write, clear_hides_all_records_at_once_and_removes_the_tables)
{
    for (size_t slices = 0; slices < 120; slices++) {
        uint64_t index = write_keys_and_start_work(slices);
        struct lsm_snapshot *before = lsm_snapshot_acquire(rig.db);
        lsm_clear(rig.db);
        rig_commit(&rig, ++index);
        rig_put(&rig, ++index, "key0", "new");
        expect_only_new_key();

        rig_flush(&rig);
        struct lsm_entry entry;
        cr_expect_eq(lsm_snapshot_get(before, nk_bytes_of_string("key1"), LSM_DISK, &entry, NULL),
                     NK_OK);
        lsm_snapshot_release(&before);
        cr_assert_eq(rig_work(&rig, 256), NK_OK);
        struct lsm_space space = lsm_engine_space(rig.engine);
        cr_expect_eq(space.file_bytes, space.table_bytes, "obsolete tables must be deleted");
        rig_reopen(&rig);
        cr_expect_eq(lsm_durable(rig.db).index, index);
        expect_only_new_key();
        rig_deinit(&rig);
    }
}

/* A checkpoint must not combine the old tables with the position of the clear. */
Test(lsm_write, clear_counts_as_unflushed_until_the_tables_are_removed)
{
    uint64_t index = write_keys_and_start_work(0);
    rig_flush(&rig);
    lsm_clear(rig.db);
    rig_commit(&rig, index + 1);
    cr_expect(lsm_has_unflushed_records(rig.db));
    cr_assert_eq(rig_work(&rig, 256), NK_OK);
    cr_expect_not(lsm_has_unflushed_records(rig.db));
    cr_expect_eq(lsm_durable(rig.db).index, index + 1);
    rig_deinit(&rig);
}
