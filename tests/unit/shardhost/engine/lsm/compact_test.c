#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/key.h"
#include "services/shardhost/engine/lsm/names.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_compact, .timeout = 60);

/* The number of level-0 tables that triggers a compaction. */
#define TRIGGER 4

static struct rig rig;
static uint64_t last_index;

static void open_rig(uint32_t level_count)
{
    struct lsm_options options = rig_options();
    options.level_count = level_count;
    options.table_bytes = 4 * NK_KIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    last_index = 0;
}

static void setup(void)
{
    open_rig(LSM_LEVEL_COUNT);
}

static void teardown(void)
{
    rig_deinit(&rig);
}

static void put(const char *key, const char *value)
{
    rig_put(&rig, ++last_index, key, value);
}

static void put_expiring(const char *key, const char *value, uint64_t expire_at_ms, uint64_t now_ms)
{
    struct lsm_record record = {
        .key = nk_bytes_of_string(key),
        .value = nk_bytes_of_string(value),
        .sequence = {1, ++last_index},
        .expire_at_ms = expire_at_ms,
    };
    lsm_write(rig.db, &record);
    lsm_commit(rig.db, record.sequence, now_ms, nk_bytes_of(NULL, 0));
}

static void advance_time(uint64_t now_ms)
{
    lsm_commit(rig.db, (struct lsm_sequence){1, ++last_index}, now_ms, nk_bytes_of(NULL, 0));
}

/* Flushes a table whose key range overlaps every other table in these tests. */
static void flush_wide(void)
{
    put("a", "first");
    put("z", "last");
    rig_flush(&rig);
}

static size_t table_files(void)
{
    struct nk_buf names = {0};
    size_t count = 0;
    sim_fs_list(rig.sim, RIG_DIRECTORY, &names);
    for (size_t i = 0; i + 4 < names.size; i++) {
        count += memcmp(names.data + i, ".sst\n", 5) == 0;
    }
    nk_buf_deinit(&names);
    return count;
}

static size_t level_tables(size_t level)
{
    struct lsm_shape shape;
    lsm_get_shape(rig.db, &shape);
    return shape.levels[level].table_count;
}

/* Returns the number of records that a full scan yields. */
static size_t count_records(void)
{
    size_t count = 0;
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    struct lsm_iter *iter = NULL;
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_bytes value;
    lsm_iter_open(snapshot, nk_bytes_of(NULL, 0), nk_bytes_of(NULL, 0), &iter);
    while (lsm_iter_next(iter, &key, &entry, &value) == NK_OK) {
        count++;
    }
    lsm_iter_close(&iter);
    lsm_snapshot_release(&snapshot);
    return count;
}

/* ---- Dropping records ---- */

Test(lsm_compact, compacts_level_0_into_last_level, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < TRIGGER; i++) {
        cr_expect_eq(level_tables(0), i);
        flush_wide();
    }
    cr_expect_eq(level_tables(0), 0);
    cr_expect_eq(level_tables(6), 1);
    cr_expect_eq(table_files(), 1, "the inputs must be deleted");
    cr_expect_str_eq(rig_get(&rig, "a"), "first");
    cr_expect_eq(nk_counter_get(&lsm_engine_stats(rig.engine)->compactions), 1);
}

Test(lsm_compact, drops_tombstones_at_last_level, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < TRIGGER; i++) {
        if (i == TRIGGER - 1) {
            rig_delete(&rig, ++last_index, "m");
        } else {
            put("m", "there");
        }
        flush_wide();
    }
    cr_expect_str_eq(rig_get(&rig, "m"), "");
    cr_expect_eq(count_records(), 2);
}

Test(lsm_compact, drops_expired_records, .init = setup, .fini = teardown)
{
    put_expiring("m", "short", 100, 50);
    put_expiring("n", "long", 1000, 50);
    for (size_t i = 0; i < TRIGGER; i++) {
        advance_time(100);
        struct lsm_record record = {.key = nk_bytes_of_string("a"), .sequence = {1, ++last_index}};
        lsm_write(rig.db, &record);
        lsm_commit(rig.db, record.sequence, 100, nk_bytes_of(NULL, 0));
        rig_flush(&rig);
    }
    cr_expect_eq(level_tables(0), 0);
    cr_expect_str_eq(rig_get(&rig, "m"), "");
    cr_expect_str_eq(rig_get(&rig, "n"), "long");
}

/* After a crash, the log is replayed from the durable position. The record is still live at that
 * position, so the replayed entries must find it. */
Test(lsm_compact, expiry_uses_durable_log_time, .init = setup, .fini = teardown)
{
    put_expiring("m", "short", 100, 50);
    for (size_t i = 0; i < TRIGGER; i++) {
        struct lsm_record record = {.key = nk_bytes_of_string("a"), .sequence = {1, ++last_index}};
        lsm_write(rig.db, &record);
        lsm_commit(rig.db, record.sequence, 50, nk_bytes_of(NULL, 0));
        lsm_request_flush(rig.db);
        if (i == TRIGGER - 1) {
            advance_time(100);
        }
        cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    }
    cr_expect_eq(level_tables(0), 0);
    cr_expect_str_eq(rig_get(&rig, "m"), "short");
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    rig_close(&rig);
    sim_fs_crash(rig.sim, &prng);
    rig_must_open(&rig);
    cr_expect_str_eq(rig_get(&rig, "m"), "short");
}

/* Tables that consist largely of dead records are compacted even if no level is over its target. */
Test(lsm_compact, deleting_everything_empties_the_tree, .init = setup, .fini = teardown)
{
    char key[16];
    for (size_t round = 0; round < 2; round++) {
        for (size_t i = 0; i < 400; i++) {
            (void)snprintf(key, sizeof key, "key-%04zu", i);
            if (round == 0) {
                put(key, "a value that occupies space");
            } else {
                rig_delete(&rig, ++last_index, key);
            }
        }
        rig_flush(&rig);
    }
    cr_expect_eq(count_records(), 0);
    cr_expect_eq(table_files(), 0);
    rig_reopen(&rig);
    cr_expect_eq(count_records(), 0);
}

Test(lsm_compact, moves_sequential_tables_without_rewriting, .init = setup, .fini = teardown)
{
    char key[16];
    for (size_t i = 0; i < 20; i++) {
        for (size_t n = 0; n < 3; n++) {
            (void)snprintf(key, sizeof key, "key-%02zu-%zu", i, n);
            put(key, "value");
        }
        rig_flush(&rig);
    }
    cr_expect_eq(nk_counter_get(&lsm_engine_stats(rig.engine)->compacted_bytes), 0);
    cr_expect_lt(level_tables(0), TRIGGER);
    cr_expect_eq(table_files(), 20);
    cr_expect_eq(count_records(), 60);
    rig_reopen(&rig);
    cr_expect_eq(count_records(), 60);
}

Test(lsm_compact, splits_output_at_target_size)
{
    struct lsm_options options = rig_options();
    options.table_bytes = 32 * NK_KIB;
    options.memtable_bytes = NK_MIB;
    options.write_buffer_total_bytes = NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    last_index = 0;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    char key[16];
    char value[200] = {0};
    for (size_t i = 0; i < 2000; i++) {
        (void)snprintf(key, sizeof key, "key-%04zu", i * 7 % 2000);
        for (size_t at = 0; at < sizeof value - 1; at++) {
            value[at] = (char)nk_prng_between(&prng, 33, 126);
        }
        put(key, value);
        if (i % 500 == 499) {
            rig_flush(&rig);
        }
    }
    struct lsm_shape shape;
    lsm_get_shape(rig.db, &shape);
    cr_expect_eq(shape.levels[0].table_count, 0);
    uint64_t bytes = shape.levels[6].bytes / shape.levels[6].table_count;
    cr_expect_gt(bytes, options.table_bytes * 8 / 10);
    cr_expect_lt(bytes, options.table_bytes * 12 / 10);
    rig_deinit(&rig);
}

/* Long, compressible keys produce a large index from little data, and the top-level index must fit
 * in one block. */
Test(lsm_compact, splits_output_when_index_is_full)
{
    enum { RECORDS = 66000 };
    static uint8_t key[LSM_SHORT_KEY_BYTES_MAX];

    /* The value is large enough that each data block holds one record. */
    static uint8_t value[3100];
    struct lsm_options options = rig_options();
    options.table_bytes = NK_GIB;
    options.filter_bits_per_key = 0;
    options.memtable_bytes = 128 * NK_MIB;
    options.write_buffer_total_bytes = 256 * NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    for (uint64_t i = 0; i < RECORDS; i++) {
        uint64_t round = i / (RECORDS / TRIGGER);
        uint64_t number = i % (RECORDS / TRIGGER) * TRIGGER + round;
        for (size_t at = 0; at < 4; at++) {
            key[at] = (uint8_t)(number >> (24 - 8 * at));
        }
        struct lsm_record record = {
            .key = nk_bytes_of(key, sizeof key),
            .value = nk_bytes_of(value, sizeof value),
            .sequence = {1, i + 1},
        };
        lsm_write(rig.db, &record);
        lsm_commit(rig.db, record.sequence, 0, nk_bytes_of(NULL, 0));
        if ((i + 1) % (RECORDS / TRIGGER) == 0) {
            rig_flush(&rig);
        }
    }
    cr_expect_eq(level_tables(0), 0);
    cr_expect_eq(level_tables(6), 2);
    cr_expect_eq(count_records(), RECORDS);
    rig_deinit(&rig);
}

/* ---- Readers ---- */

Test(lsm_compact, snapshot_retains_tables_until_released, .init = setup, .fini = teardown)
{
    put("m", "old");
    rig_flush(&rig);
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    for (size_t i = 0; i < TRIGGER; i++) {
        put("m", "new");
        flush_wide();
    }
    cr_expect_geq(table_files(), 2);
    struct lsm_entry entry;
    struct nk_buf value = {0};
    cr_expect_eq(lsm_snapshot_get(snapshot, nk_bytes_of_string("m"), LSM_DISK, &entry, &value),
                 NK_OK);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&value), nk_bytes_of_string("old")));
    nk_buf_deinit(&value);
    size_t before = table_files();
    lsm_snapshot_release(&snapshot);
    cr_expect_eq(table_files(), before, "the event loop must not delete files");
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_lt(table_files(), before);
    cr_expect_str_eq(rig_get(&rig, "m"), "new");
}

/* ---- Jobs ---- */

Test(lsm_compact, flush_runs_between_compaction_slices, .init = setup, .fini = teardown)
{
    for (size_t i = 0; i < TRIGGER - 1; i++) {
        flush_wide();
    }
    put("a", "first");
    put("m", "middle");
    put("z", "last");
    lsm_request_flush(rig.db);
    bool more = true;
    while (more) {
        cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
        cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
        lsm_work_ended(rig.db, 0);
    }
    cr_assert_eq(level_tables(0), TRIGGER);
    cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
    cr_assert_eq(lsm_work(rig.db, 1, &more), NK_OK);
    cr_expect(more);
    uint64_t durable = lsm_durable(rig.db).index;
    put("n", "later");
    lsm_request_flush(rig.db);
    /* Assign a second worker while the first is busy. It must run the flush. */
    cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
    cr_expect_null(lsm_engine_pick(rig.engine, 0), "both workers are busy");
    cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
    lsm_work_ended(rig.db, 0);
    cr_expect_gt(lsm_durable(rig.db).index, durable);
    lsm_work_ended(rig.db, 0);
    cr_expect_eq(rig_work(&rig, 1), NK_OK);
    cr_expect_eq(level_tables(0), 1);
    cr_expect_str_eq(rig_get(&rig, "m"), "middle");
    cr_expect_str_eq(rig_get(&rig, "n"), "later");
}

Test(lsm_compact, work_after_job_completion_is_noop, .init = setup, .fini = teardown)
{
    bool more = true;
    put("a", "value");
    lsm_request_flush(rig.db);
    cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
    while (more) {
        cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
    }
    more = true;
    cr_expect_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
    cr_expect_not(more);
    lsm_work_ended(rig.db, 0);
    cr_expect_eq(level_tables(0), 1);
    cr_expect_not(lsm_flush_pending(rig.db));
}

Test(lsm_compact, work_after_job_failure_is_noop, .init = setup, .fini = teardown)
{
    bool more = true;
    put("a", "value");
    lsm_request_flush(rig.db);
    cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
    sim_fs_limit_space(rig.sim, sim_fs_used_bytes(rig.sim));
    cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_NO_SPACE);
    cr_expect_not(more);
    cr_expect_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
    cr_expect_not(more);
    lsm_work_ended(rig.db, 0);
    cr_expect(lsm_flush_pending(rig.db), "the failed flush must remain pending");
    sim_fs_limit_space(rig.sim, UINT64_MAX);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_str_eq(rig_get(&rig, "a"), "value");
}

/* Flushes enough level-0 tables to trigger a compaction, without starting it. */
static void flush_until_due(struct lsm_db *db, const char *key)
{
    for (size_t i = 0; i < TRIGGER; i++) {
        struct lsm_record record = {
            .key = nk_bytes_of_string(key),
            .sequence = {1, ++last_index},
        };
        lsm_write(db, &record);
        record.key = nk_bytes_of_string("z");
        lsm_write(db, &record);
        lsm_commit(db, record.sequence, 0, nk_bytes_of(NULL, 0));
        lsm_request_flush(db);
        bool more = true;
        while (more) {
            cr_assert_eq(lsm_engine_pick(rig.engine, rig.now_us), db);
            cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
            lsm_work_ended(db, rig.now_us);
        }
        cr_assert_not(lsm_flush_pending(db));
    }
}

Test(lsm_compact, compacts_two_databases_concurrently, .init = setup, .fini = teardown)
{
    struct lsm_fault fault;
    struct lsm_db *other;
    bool more;
    cr_assert_eq(lsm_open(rig.engine, "other", &other, &fault), NK_OK);

    /* Pause each database until both need a compaction. */
    lsm_pause_work(rig.db);
    flush_until_due(other, "a");
    lsm_pause_work(other);
    lsm_resume_work(rig.db);
    flush_until_due(rig.db, "a");
    lsm_resume_work(other);

    /* Start both compactions without finishing either. */
    for (int i = 0; i < 2; i++) {
        struct lsm_db *picked = lsm_engine_pick(rig.engine, rig.now_us);
        cr_assert_not_null(picked, "%d", i);
        cr_assert_eq(lsm_work(picked, 1, &more), NK_OK);
        cr_expect(more, "%d", i);
    }
    struct lsm_shape shape;
    lsm_get_shape(other, &shape);
    cr_expect_eq(shape.levels[0].table_count, TRIGGER);
    cr_expect_eq(level_tables(0), TRIGGER);
    lsm_work_ended(rig.db, rig.now_us);
    lsm_work_ended(other, rig.now_us);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_eq(level_tables(0), 0);
    while (lsm_engine_pick(rig.engine, rig.now_us) == other) {
        cr_assert_eq(lsm_work(other, SIZE_MAX, &more), NK_OK);
        lsm_work_ended(other, rig.now_us);
    }
    lsm_get_shape(other, &shape);
    cr_expect_eq(shape.levels[0].table_count, 0);
    lsm_close(&other);
}

static void put_many_random(void)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < 300; i++) {
        char key[16];
        char value[200] = {0};
        (void)snprintf(key, sizeof key, "key-%03zu", i);
        for (size_t at = 0; at < sizeof value - 1; at++) {
            value[at] = (char)nk_prng_between(&prng, 33, 126);
        }
        put(key, value);
    }
}

Test(lsm_compact, runs_subcompactions_on_two_workers, .fini = teardown)
{
    /* With two levels, level 0 is merged directly into the many tables of the last level. */
    open_rig(2);
    put_many_random();
    do {
        flush_wide();
    } while (level_tables(0) > 0);
    cr_assert_gt(level_tables(1), 10);
    flush_until_due(rig.db, "a");
    bool more;
    for (int i = 0; i < 2; i++) {
        cr_assert_eq(lsm_engine_pick(rig.engine, rig.now_us), rig.db, "%d", i);
        cr_assert_eq(lsm_work(rig.db, 1, &more), NK_OK);
        cr_expect(more, "%d", i);
    }
    lsm_work_ended(rig.db, rig.now_us);
    lsm_work_ended(rig.db, rig.now_us);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_eq(level_tables(0), 0);
    cr_expect_eq(count_records(), 302);
}

static void write_large_tree(void)
{
    put_many_random();
    do {
        flush_wide();
    } while (level_tables(0) > 0);
}

/* Rewrites a large tree while holding a snapshot, and then releases the snapshot so that the old
 * tables become obsolete. Returns the number of live tables. */
static size_t make_many_tables_obsolete(void)
{
    write_large_tree();
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    write_large_tree();
    lsm_snapshot_release(&snapshot);
    size_t live_tables = level_tables(6);
    cr_assert_gt(table_files(), live_tables + 12);
    return live_tables;
}

/* Runs one slice of the next job and returns whether the job has more to do. */
static bool work_once(void)
{
    bool more = false;
    cr_assert_eq(lsm_engine_pick(rig.engine, rig.now_us), rig.db);
    cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
    lsm_work_ended(rig.db, rig.now_us);
    return more;
}

/* Deleting many files at once, possibly those of an entire shard, must not delay flushes. */
Test(lsm_compact, flush_runs_between_file_deletion_slices, .init = setup, .fini = teardown)
{
    size_t live_tables = make_many_tables_obsolete();
    size_t before = table_files();
    cr_expect(work_once());
    cr_expect_eq(table_files(), before - 8);
    put("m", "middle");
    lsm_request_flush(rig.db);
    while (work_once()) {
    }
    cr_expect_not(lsm_flush_pending(rig.db));
    cr_expect_eq(table_files(), before - 8 + 1);
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_eq(table_files(), live_tables + 1);
    cr_expect_eq(count_records(), 303);
}

static const struct nk_fs_ops *inner_ops;
static uint64_t file_bytes_at_removal;

static enum nk_err remove_and_record(void *ctx, const char *name)
{
    file_bytes_at_removal = lsm_engine_space(rig.engine).file_bytes;
    return inner_ops->remove(ctx, name);
}

Test(lsm_compact, obsolete_tables_count_until_they_are_deleted, .init = setup, .fini = teardown)
{
    (void)make_many_tables_obsolete();
    inner_ops = rig.fs.ops;
    struct nk_fs_ops ops = *inner_ops;
    ops.remove = remove_and_record;
    rig.fs.ops = &ops;
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    rig.fs.ops = inner_ops;
    cr_expect_gt(file_bytes_at_removal, lsm_engine_space(rig.engine).file_bytes);
}

Test(lsm_compact, reopen_completes_interrupted_file_deletion, .init = setup, .fini = teardown)
{
    size_t live_tables = make_many_tables_obsolete();
    cr_expect(work_once());
    rig_reopen(&rig);
    cr_expect_eq(table_files(), live_tables, "the remaining files must be deleted as orphans");
    cr_expect_eq(count_records(), 302);
}

Test(lsm_compact, rate_limit_delays_compactions_but_not_flushes)
{
    struct lsm_options options = rig_options();
    options.table_bytes = 4 * NK_KIB;
    options.rate_limit_bytes_per_s = 8 * NK_KIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    last_index = 0;
    uint64_t now_us = 1000;
    size_t waits = 0;
    bool more = false;
    for (size_t i = 0; i < 12; i++) {
        char value[400];
        for (size_t at = 0; at < sizeof value - 1; at++) {
            value[at] = (char)('a' + (last_index * 31 + at * at * 7) % 26);
        }
        value[sizeof value - 1] = '\0';
        put("a", value);
        put("m", value);
        put("z", value);
        lsm_request_flush(rig.db);
        for (;;) {
            struct lsm_db *db = lsm_engine_pick(rig.engine, now_us);
            if (db != NULL) {
                cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
                lsm_work_ended(db, now_us);
                continue;
            }
            cr_expect_eq(lsm_durable(rig.db).index, last_index);
            uint64_t next_us = lsm_engine_next_us(rig.engine);
            if (next_us == UINT64_MAX) {
                break;
            }
            cr_assert_gt(next_us, now_us);
            cr_expect_null(lsm_engine_pick(rig.engine, next_us - 2));
            now_us = next_us;
            waits++;
        }
    }
    uint64_t written = nk_counter_get(&lsm_engine_stats(rig.engine)->compacted_bytes);
    cr_expect_gt(waits, 0);
    cr_expect_gt(written, 2 * NK_KIB);
    uint64_t earned = (now_us - 1000) * options.rate_limit_bytes_per_s / NK_US_PER_SEC;
    cr_expect_geq(earned + 2 * NK_KIB, written, "only the last slice may exceed the rate limit");
    rig_deinit(&rig);
}

/* ---- Faults ---- */

static void fill_level_0(void)
{
    for (size_t i = 0; i < TRIGGER - 1; i++) {
        put("m", "value");
        flush_wide();
    }
    put("n", "value");
    put("a", "first");
    put("z", "last");
    lsm_request_flush(rig.db);
}

Test(lsm_compact, reports_corrupt_input_without_installing, .init = setup, .fini = teardown)
{
    fill_level_0();

    /* Close the database so that none of its blocks remain cached. */
    rig_close(&rig);
    char name[LSM_FILE_NAME_BYTES_MAX];
    char path[NK_PATH_BYTES_MAX];
    lsm_table_name(2, name);
    lsm_path(RIG_DIRECTORY, name, path);
    sim_fs_flip_bits(rig.sim, path, 3, 0x10);
    rig_must_open(&rig);
    last_index = lsm_durable(rig.db).index;
    put("n", "value");
    put("a", "first");
    put("z", "last");
    lsm_request_flush(rig.db);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_CORRUPT);
    const struct lsm_fault *fault = lsm_last_fault(rig.db);
    cr_expect_eq(fault->err, NK_CORRUPT);
    cr_expect_str_eq(fault->file, path);
    cr_expect_eq(fault->offset, 0);
    cr_expect_eq(level_tables(0), TRIGGER);
    cr_expect_eq(level_tables(6), 0);
    /* The database is paused, so the only remaining work is to delete the output of the failed
     * compaction. */
    while (lsm_engine_pick(rig.engine, 0) != NULL) {
        bool more;
        cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
        lsm_work_ended(rig.db, 0);
    }
    cr_expect_eq(table_files(), TRIGGER);
    cr_expect_str_eq(rig_get(&rig, "n"), "value");
}

Test(lsm_compact, resumes_after_full_disk, .init = setup, .fini = teardown)
{
    fill_level_0();
    bool more = true;

    /* Complete the flush. */
    while (more) {
        cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
        cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
        lsm_work_ended(rig.db, 0);
    }
    sim_fs_limit_space(rig.sim, 100);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_NO_SPACE);
    cr_expect_eq(level_tables(0), TRIGGER);
    cr_expect_null(lsm_engine_pick(rig.engine, 0), "the database must be paused");
    cr_expect_str_eq(rig_get(&rig, "m"), "value");
    sim_fs_limit_space(rig.sim, UINT64_MAX);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_eq(level_tables(0), 0);
    cr_expect_eq(table_files(), 1);
    cr_expect_str_eq(rig_get(&rig, "m"), "value");
}

Test(lsm_compact, open_deletes_output_of_interrupted_compaction, .init = setup, .fini = teardown)
{
    fill_level_0();
    bool more = true;
    size_t slices = 0;
    while (level_tables(6) == 0 && slices++ < 3) {
        (void)lsm_engine_pick(rig.engine, 0);
        cr_assert_eq(lsm_work(rig.db, 1, &more), NK_OK);
        lsm_work_ended(rig.db, 0);
    }
    rig_close(&rig);
    rig_must_open(&rig);
    struct lsm_shape shape;
    lsm_get_shape(rig.db, &shape);
    cr_expect_eq(table_files(), shape.table_count);
    cr_expect_str_eq(rig_get(&rig, "m"), "value");
}

/* An orphan can survive an open, because its deletion may fail or be undone by a crash. */
Test(lsm_compact, does_not_reuse_orphan_number)
{
    static const char orphan[] = RIG_DIRECTORY "/0000000002.sst";
    size_t survived = 0;

    /* Fail the nth file system call of the open. Zero injects no failure. */
    for (uint64_t nth = 0; nth < 10; nth++) {
        setup();
        put("m", "value");
        rig_flush(&rig);
        rig_close(&rig);
        sim_fs_put(rig.sim, orphan, nk_bytes_of_string("left over"));
        sim_fs_fail_at(rig.sim, nth, NK_IO);
        enum nk_err err = rig_open(&rig, NULL);
        sim_fs_fail_at(rig.sim, 0, NK_IO);
        if (err != NK_OK) {
            rig_must_open(&rig);
        }
        survived += sim_fs_exists(rig.sim, orphan);
        put("n", "other");
        rig_flush(&rig);
        cr_expect(sim_fs_exists(rig.sim, RIG_DIRECTORY "/0000000003.sst"), "call %u",
                  (unsigned)nth);
        rig_reopen(&rig);
        cr_expect_str_eq(rig_get(&rig, "m"), "value");
        cr_expect_str_eq(rig_get(&rig, "n"), "other");
        cr_expect_eq(table_files(), 2);
        teardown();
    }
    cr_expect_gt(survived, 0);
}

/* Writes key number `i` with an incompressible 500-byte value. */
static void put_random(struct nk_prng *prng, size_t i)
{
    char key[8];
    char value[501] = {0};
    (void)snprintf(key, sizeof key, "k%05u", (unsigned)(i % 100000));
    for (size_t at = 0; at + 1 < sizeof value; at++) {
        value[at] = (char)nk_prng_between(prng, 1, 127);
    }
    put(key, value);
}

/* Each compaction rewrites a 500 KB level, although the disk has free space for only a third of the
 * level. */
Test(lsm_compact, replaces_lower_tables_incrementally, .fini = teardown)
{
    struct lsm_options options = rig_options();
    struct nk_prng prng;
    options.table_bytes = 4 * NK_KIB;
    options.level_count = 2;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < 1000; i++) {
        put_random(&prng, i);
    }
    rig_flush(&rig);
    sim_fs_limit_space(rig.sim, sim_fs_used_bytes(rig.sim) + 160 * NK_KIB);
    uint64_t before = nk_counter_get(&lsm_engine_stats(rig.engine)->compacted_bytes);
    for (size_t flush = 0; flush < 5 * TRIGGER; flush++) {
        for (size_t i = flush; i < 1000; i += 50) {
            put_random(&prng, i);
        }
        rig_flush(&rig);
    }
    uint64_t written = nk_counter_get(&lsm_engine_stats(rig.engine)->compacted_bytes) - before;
    cr_expect_gt(written, 1000 * NK_KIB);
    cr_expect_eq(count_records(), 1000);
}

Test(lsm_compact, a_compaction_does_not_pin_the_inputs_of_others, .fini = teardown)
{
    struct lsm_options options = rig_options();
    struct nk_prng prng;
    options.table_bytes = 4 * NK_KIB;
    options.max_background_jobs = 4;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < 4000; i++) {
        put_random(&prng, nk_prng_below(&prng, 2000));
        if (lsm_engine_pick(rig.engine, rig.now_us) != NULL) {
            bool more;
            cr_assert_eq(lsm_work(rig.db, NK_KIB, &more), NK_OK);
            lsm_work_ended(rig.db, rig.now_us);
        }
        cr_assert_eq(lsm_engine_space(rig.engine).pinned_bytes, 0);
    }
}

/* The upper tables remain until the end of a compaction, so every step enlarges the version. */
Test(lsm_compact, incremental_installs_do_not_count_as_new_data, .fini = teardown)
{
    struct lsm_options options = rig_options();
    struct nk_prng prng;
    options.table_bytes = 4 * NK_KIB;
    options.level_count = 2;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    nk_prng_init(&prng, 1);
    for (size_t flush = 0; flush < 2 * TRIGGER; flush++) {
        lsm_hold_compactions(rig.db, flush >= TRIGGER);
        for (size_t i = flush; i < 200; i += 2 * TRIGGER) {
            put_random(&prng, i);
        }
        rig_flush(&rig);
    }
    lsm_hold_compactions(rig.db, false);
    uint64_t before_bytes = lsm_engine_space(rig.engine).table_bytes;
    uint64_t version_bytes_max = 0;
    while (level_tables(0) >= TRIGGER) {
        struct lsm_shape shape;
        (void)work_once();
        lsm_get_shape(rig.db, &shape);
        version_bytes_max = nk_max_u64(version_bytes_max, shape.table_bytes);
        cr_assert_leq(lsm_engine_space(rig.engine).table_bytes, before_bytes * 11 / 10);
    }
    cr_expect_gt(version_bytes_max, before_bytes * 12 / 10);
}

/* Simulates one second of the shardhost's scheduling. Work that runs out of space is paused until
 * the next call, and other work continues. */
static void work_for_a_second(uint64_t space)
{
    lsm_engine_set_space(rig.engine, space - sim_fs_used_bytes(rig.sim), UINT64_MAX);
    lsm_resume_work(rig.db);
    while (lsm_engine_pick(rig.engine, 0) != NULL) {
        bool more = false;
        enum nk_err err = lsm_work(rig.db, NK_KIB, &more);
        cr_assert(err == NK_OK || err == NK_NO_SPACE);
        lsm_work_ended(rig.db, 0);
    }
}

/* There are no lower tables, so incremental installs free no space. Level 0 is twice as large as
 * the free space, so it must be compacted in several smaller batches. */
Test(lsm_compact, uses_smaller_compactions_when_space_is_low, .fini = teardown)
{
    struct lsm_options options = rig_options();
    struct nk_prng prng;
    options.table_bytes = 4 * NK_KIB;
    options.memtable_bytes = 64 * NK_KIB;
    options.write_buffer_total_bytes = 256 * NK_KIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    nk_prng_init(&prng, 1);
    for (size_t flush = 0; flush < 2 * TRIGGER; flush++) {
        for (size_t i = 0; i < 20; i++) {
            put_random(&prng, 2 * TRIGGER * i + flush);
        }
        lsm_request_flush(rig.db);

        /* Run only the flush, so that level-0 tables accumulate. */
        while (level_tables(0) == flush) {
            bool more = false;
            cr_assert_eq(lsm_engine_pick(rig.engine, 0), rig.db);
            cr_assert_eq(lsm_work(rig.db, SIZE_MAX, &more), NK_OK);
            lsm_work_ended(rig.db, 0);
        }
    }
    uint64_t space = sim_fs_used_bytes(rig.sim) + 40 * NK_KIB;
    sim_fs_limit_space(rig.sim, space);
    for (size_t i = 0; i < 10; i++) {
        work_for_a_second(space);
    }
    cr_expect_lt(level_tables(0), TRIGGER);
    cr_expect_eq(count_records(), 20 * 2 * TRIGGER);
}
