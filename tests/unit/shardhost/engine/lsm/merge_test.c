#include "services/shardhost/engine/lsm/merge.h"

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/names.h"
#include "services/shardhost/engine/lsm/table_builder.h"
#include "tests/unit/shardhost/engine/lsm/table_rig.h"

TestSuite(lsm_merge, .timeout = 60);

#define KEYS       300
#define RUNS_MAX   6
#define TABLES_MAX 4

/* Sorted runs of tables on an in-memory file system. The records of run r have the index 1000 *
 * (RUNS_MAX - r). */
struct fixture {
    struct table_rig rig;
    struct nk_prng prng;
    struct lsm_table *tables[RUNS_MAX][TABLES_MAX];
    size_t table_count[RUNS_MAX];
    bool present[RUNS_MAX][KEYS];
    size_t run_count;
};

static struct fixture fixture;

static void setup(void)
{
    memset(&fixture, 0, sizeof fixture);
    table_rig_init(&fixture.rig, "db", 64 * NK_KIB);
}

static void release_tables(void)
{
    for (size_t run = 0; run < RUNS_MAX; run++) {
        for (size_t i = 0; i < fixture.table_count[run]; i++) {
            lsm_table_release(&fixture.tables[run][i]);
        }
        fixture.table_count[run] = 0;
    }
    memset(fixture.present, 0, sizeof fixture.present);
}

static void teardown(void)
{
    release_tables();
    table_rig_deinit(&fixture.rig);
}

/* Formats a key. Keys have two different lengths so that both prefix and full comparisons are
 * exercised. */
static struct nk_bytes key_of(size_t key, char memory[32])
{
    int size = snprintf(memory, 32, key % 3 == 0 ? "k%06zu" : "k%06zu-and-more", key);
    return nk_bytes_of(memory, (size_t)size);
}

static struct lsm_table_builder *begin_table(uint64_t number, enum lsm_compression compression)
{
    struct lsm_options options = {.filter_bits_per_key = 10, .compression = compression};
    struct lsm_table_builder *builder = NULL;
    cr_assert_eq(lsm_table_builder_open(&fixture.rig.io, "db", &fixture.rig.faults, number,
                                        &options, &builder),
                 NK_OK);
    return builder;
}

static void add_record(struct lsm_table_builder *builder, size_t run, size_t key)
{
    char memory[32];
    char value[200];
    int size = snprintf(value, sizeof value, "run %zu key %zu %0*d", run, key, (int)(key % 150), 7);
    struct lsm_entry entry = {.sequence = {1, 1000 * (RUNS_MAX - run)}};
    cr_assert_eq(lsm_table_builder_add(builder, key_of(key, memory), &entry,
                                       nk_bytes_of(value, (size_t)size)),
                 NK_OK);
    fixture.present[run][key] = true;
}

static void finish_table(size_t run, struct lsm_table_builder **builder)
{
    if (*builder != NULL) {
        cr_assert_lt(fixture.table_count[run], TABLES_MAX);
        cr_assert_eq(
            lsm_table_builder_finish(builder, &fixture.tables[run][fixture.table_count[run]++]),
            NK_OK);
    }
}

/* Builds a run from a random subset of the keys, split into tables at random points. */
static void make_run(size_t run, uint64_t *number)
{
    uint32_t density = (uint32_t)nk_prng_between(&fixture.prng, 10000, 900000);
    enum lsm_compression compression = (enum lsm_compression)nk_prng_below(&fixture.prng, 3);
    struct lsm_table_builder *builder = NULL;
    for (size_t key = 0; key < KEYS; key++) {
        if (fixture.table_count[run] + 1 < TABLES_MAX && nk_prng_chance(&fixture.prng, 5000)) {
            finish_table(run, &builder);
        }
        if (nk_prng_chance(&fixture.prng, density)) {
            if (builder == NULL) {
                builder = begin_table((*number)++, compression);
            }
            add_record(builder, run, key);
        }
    }
    finish_table(run, &builder);
}

static void merge_and_compare(size_t start_key)
{
    struct lsm_merge merge;
    struct nk_bytes key;
    struct lsm_entry entry;
    struct nk_bytes value;
    char memory[32];
    lsm_merge_init(&merge, fixture.run_count, nk_prng_between(&fixture.prng, 0, 20000));
    for (size_t run = 0; run < fixture.run_count; run++) {
        if (fixture.table_count[run] > 0) {
            lsm_merge_add_tables(&merge, fixture.tables[run], fixture.table_count[run]);
        }
    }
    struct nk_bytes start = start_key == 0 ? nk_bytes_of("", 0) : key_of(start_key, memory);
    enum nk_err err = lsm_merge_seek(&merge, &start, false, true);
    for (size_t expected = start_key; expected < KEYS; expected++) {
        size_t run = 0;
        while (run < fixture.run_count && !fixture.present[run][expected]) {
            run++;
        }
        if (run == fixture.run_count) {
            continue;
        }
        cr_assert_eq(err, NK_OK);
        lsm_merge_record(&merge, &key, &entry, &value);
        cr_assert(nk_bytes_equal(key, key_of(expected, memory)));
        cr_assert_eq(entry.sequence.index, 1000 * (RUNS_MAX - run), "the newest of key %zu",
                     expected);
        char prefix[32];
        int size = snprintf(prefix, sizeof prefix, "run %zu key %zu ", run, expected);
        cr_assert(nk_bytes_starts_with(value, nk_bytes_of(prefix, (size_t)size)));
        err = lsm_merge_next(&merge);
    }
    cr_assert_eq(err, NK_NOT_FOUND);
    lsm_merge_deinit(&merge);
}

Test(lsm_merge, returns_newest_record_of_each_key, .init = setup, .fini = teardown)
{
    uint64_t number = 1;
    for (uint64_t seed = 1; seed <= 40; seed++) {
        nk_prng_init(&fixture.prng, seed);
        fixture.run_count = nk_prng_between(&fixture.prng, 1, RUNS_MAX);
        for (size_t run = 0; run < fixture.run_count; run++) {
            make_run(run, &number);
        }
        merge_and_compare(0);
        merge_and_compare(nk_prng_below(&fixture.prng, KEYS));
        release_tables();
    }
}

/* Each corrupted byte must either be detected or have no effect on the merged records. */
Test(lsm_merge, reports_file_and_offset_of_corruption, .init = setup, .fini = teardown)
{
    nk_prng_init(&fixture.prng, 5);
    struct lsm_table_builder *builder = begin_table(1, LSM_COMPRESSION_LZ4);
    for (size_t key = 0; key < KEYS; key++) {
        add_record(builder, 0, key);
    }
    finish_table(0, &builder);
    fixture.run_count = 1;
    struct lsm_table_meta meta = *lsm_table_meta(fixture.tables[0][0]);
    char smallest[32];
    char largest[32];
    meta.smallest = key_of(0, smallest);
    meta.largest = key_of(KEYS - 1, largest);
    size_t found = 0;
    for (uint64_t offset = 0; offset < meta.size_bytes; offset += 7) {
        release_tables();
        sim_fs_flip_bits(fixture.rig.sim, "db/0000000001.sst", offset, 0x04);
        lsm_table_new(&fixture.rig.io, "db", &fixture.rig.faults, &meta, &fixture.tables[0][0]);
        fixture.table_count[0] = 1;
        struct lsm_merge merge;
        lsm_merge_init(&merge, 1, 4096);
        lsm_merge_add_tables(&merge, fixture.tables[0], 1);
        struct nk_bytes start = nk_bytes_of("", 0);
        size_t count = 0;
        enum nk_err err = lsm_merge_seek(&merge, &start, false, true);
        for (; err == NK_OK; err = lsm_merge_next(&merge)) {
            struct nk_bytes key;
            struct lsm_entry entry;
            struct nk_bytes value;
            char memory[32];
            lsm_merge_record(&merge, &key, &entry, &value);
            cr_assert(nk_bytes_equal(key, key_of(count, memory)));
            count++;
        }
        lsm_merge_deinit(&merge);
        if (err == NK_NOT_FOUND) {
            cr_assert_eq(count, KEYS, "offset %u", (unsigned)offset);
        } else {
            cr_assert(err == NK_CORRUPT || err == NK_FORMAT_TOO_NEW);
            const struct lsm_fault *fault = lsm_fault_get(&fixture.rig.faults);
            cr_assert_str_eq(fault->file, "db/0000000001.sst");
            cr_assert_leq(fault->offset, offset);
            found++;
        }
        sim_fs_flip_bits(fixture.rig.sim, "db/0000000001.sst", offset, 0x04);
    }
    cr_expect_gt(found, meta.size_bytes / 7 / 2);
}
