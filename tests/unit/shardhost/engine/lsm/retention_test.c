/* Tests snapshots that continue from tables after their memtables have been flushed. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/hash.h"
#include "common/base/prng.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

#define SNAPSHOTS_MAX 6

static struct rig rig;

static void setup(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 256 * NK_KIB;
    options.write_buffer_total_bytes = NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
}

static void teardown(void)
{
    rig_deinit(&rig);
}

TestSuite(lsm_retention, .init = setup, .fini = teardown, .timeout = 60);

static struct lsm_snapshot *retain(void)
{
    struct lsm_snapshot *snapshot = lsm_snapshot_acquire(rig.db);
    lsm_snapshot_retain(snapshot);
    return snapshot;
}

static uint64_t obsolete_bytes(void)
{
    struct lsm_space space = lsm_engine_space(rig.engine);
    return space.file_bytes - space.table_bytes;
}

/* Returns a hash of the records that an iterator returns, which changes direction at random, and of
 * the results of looking up every key. */
static uint64_t hash_walk(struct lsm_snapshot *snapshot, uint64_t seed)
{
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    char start[8];
    char end[8];
    (void)snprintf(start, sizeof start, "%02u", (unsigned)nk_prng_below(&prng, 10));
    (void)snprintf(end, sizeof end, "%02u", (unsigned)nk_prng_between(&prng, 10, 45));
    struct lsm_iter *iter;
    lsm_iter_open(snapshot, nk_bytes_of_string(start), nk_bytes_of_string(end), &iter);
    bool forward = nk_prng_chance(&prng, 500000);
    if (!forward) {
        lsm_iter_seek_end(iter);
    }
    uint64_t hash = 0;
    for (size_t i = 0; i < 100; i++) {
        struct nk_bytes key;
        struct nk_bytes value;
        struct lsm_entry entry;
        enum nk_err err = (forward ? lsm_iter_next : lsm_iter_prev)(iter, &key, &entry, &value);
        cr_assert(err == NK_OK || err == NK_NOT_FOUND);
        if (err == NK_OK) {
            hash =
                nk_xxh64(value, nk_xxh64(key, hash + 2 * entry.sequence.index + entry.tombstone));
        }
        forward ^= err != NK_OK || nk_prng_chance(&prng, 30000);
    }
    lsm_iter_close(&iter);
    for (unsigned number = 0; number < 41; number++) {
        (void)snprintf(start, sizeof start, "%02u", number);
        struct lsm_entry entry;
        struct nk_buf value = {};
        enum nk_err err =
            lsm_snapshot_get(snapshot, nk_bytes_of_string(start), LSM_DISK, &entry, &value);
        cr_assert(err == NK_OK || err == NK_NOT_FOUND);
        if (err == NK_OK) {
            hash =
                nk_xxh64(nk_buf_bytes(&value), hash + 2 * entry.sequence.index + entry.tombstone);
        }
        nk_buf_deinit(&value);
    }
    return hash;
}

/* Writes an entry with one or two records. A few keys get enough versions to fill many blocks. */
static void write_random_entry(struct nk_prng *prng, uint64_t index)
{
    static uint8_t value[6000];
    char key[8];
    (void)snprintf(key, sizeof key, "%02u",
                   (unsigned)(nk_prng_chance(prng, 500000) ? 9 * nk_prng_below(prng, 3)
                                                           : nk_prng_below(prng, 40)));
    for (uint64_t count = nk_prng_between(prng, 1, 2); count > 0; count--) {
        bool tombstone = nk_prng_chance(prng, 200000);
        size_t size = nk_prng_chance(prng, 100000) ? sizeof value : nk_prng_below(prng, 600);
        value[0]++;
        lsm_write(rig.db, &(struct lsm_record){.key = nk_bytes_of_string(key),
                                               .value = nk_bytes_of(value, tombstone ? 0 : size),
                                               .sequence = {1, index},
                                               .tombstone = tombstone});
    }
    rig_commit(&rig, index);
}

/* Each retained snapshot is compared with a copy that keeps its memtables. */
Test(lsm_retention, tables_return_the_same_records_as_the_memtables)
{
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct lsm_snapshot *retained[SNAPSHOTS_MAX] = {0};
    struct lsm_snapshot *expected[SNAPSHOTS_MAX] = {0};
    for (uint64_t index = 1; index <= 6000; index++) {
        write_random_entry(&prng, index);
        if (nk_prng_chance(&prng, 15000)) {
            size_t i = nk_prng_below(&prng, SNAPSHOTS_MAX);
            lsm_snapshot_release(&retained[i]);
            lsm_snapshot_release(&expected[i]);
            retained[i] = retain();
            expected[i] = lsm_snapshot_copy(retained[i], index);
        }
        if (nk_prng_chance(&prng, 3000)) {
            lsm_request_flush(rig.db);
        }
        if (!nk_prng_chance(&prng, 10000)) {
            continue;
        }
        cr_assert_eq(rig_work(&rig, 4 * NK_KIB), NK_OK);
        for (size_t i = 0; i < SNAPSHOTS_MAX; i++) {
            cr_assert(retained[i] == NULL || lsm_snapshot_release_memtables(retained[i]));
            cr_assert(retained[i] == NULL ||
                          hash_walk(retained[i], index + i) == hash_walk(expected[i], index + i),
                      "snapshot %zu at index %u", i, (unsigned)index);
        }
    }
    for (size_t i = 0; i < SNAPSHOTS_MAX; i++) {
        lsm_snapshot_release(&retained[i]);
        lsm_snapshot_release(&expected[i]);
    }
    rig_flush(&rig);
    cr_expect_eq(obsolete_bytes(), 0);
}

Test(lsm_retention, a_flush_writes_no_record_that_the_snapshots_cannot_see)
{
    rig_put(&rig, 1, "10", "overwritten before the snapshot");
    struct lsm_snapshot *snapshot = retain();
    lsm_snapshot_release(&snapshot);
    rig_put(&rig, 2, "10", "visible");
    snapshot = retain();
    rig_put(&rig, 3, "11", "written after the snapshot");
    rig_put(&rig, 4, "11", "newest");
    rig_flush(&rig);
    cr_expect(lsm_snapshot_release_memtables(snapshot));
    cr_expect_eq(obsolete_bytes(), 0);
    lsm_snapshot_release(&snapshot);
}

/* A copy may be retained after the flush, as the first page of a scan does. */
Test(lsm_retention, a_failed_flush_is_repeated_unless_only_a_snapshot_needs_the_space)
{
    static const enum nk_err errs[] = {NK_IO, NK_NO_SPACE};
    uint64_t index = 0;
    for (size_t kind = 0; kind < NK_COUNT_OF(errs); kind++) {
        size_t lost_count = 0;
        for (uint64_t operation = 1; operation < 30; operation++) {
            rig_put(&rig, ++index, "09", "old");
            struct lsm_snapshot *page = retain();
            rig_put(&rig, ++index, "09", "new");
            lsm_request_flush(rig.db);
            sim_fs_fail_at(rig.sim, operation, errs[kind]);
            (void)rig_work(&rig, 1);
            sim_fs_fail_at(rig.sim, 0, NK_IO);
            rig_flush(&rig);
            struct lsm_snapshot *snapshot = lsm_snapshot_copy(page, index - 1);
            lsm_snapshot_retain(snapshot);
            lost_count += !lsm_snapshot_release_memtables(snapshot);
            cr_assert_eq(hash_walk(snapshot, 1), hash_walk(page, 1));
            lsm_snapshot_release(&snapshot);
            lsm_snapshot_release(&page);
        }
        cr_expect_eq(lost_count > 0, errs[kind] == NK_NO_SPACE);
    }
}

Test(lsm_retention, a_cleared_memtable_has_no_tables)
{
    rig_put(&rig, 1, "10", "cleared");
    struct lsm_snapshot *snapshot = retain();
    lsm_clear(rig.db);
    rig_commit(&rig, 2);
    rig_flush(&rig);
    cr_expect_not(lsm_snapshot_release_memtables(snapshot));
    lsm_snapshot_release(&snapshot);
}
