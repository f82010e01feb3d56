/* Tests files that have valid checksums but invalid contents. They must be rejected without
 * crashing the process. */

#include <criterion/criterion.h>

#include "common/base/codec.h"
#include "common/base/crc32c.h"
#include "services/shardhost/engine/lsm/manifest.h"
#include "services/shardhost/engine/lsm/names.h"
#include "services/shardhost/engine/lsm/table_format.h"
#include "tests/unit/shardhost/engine/lsm/manifest_file.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_hostile, .timeout = 20);

static void put_table_file(struct rig *rig, uint64_t number)
{
    char name[LSM_FILE_NAME_BYTES_MAX];
    char path[NK_PATH_BYTES_MAX];
    lsm_table_name(number, name);
    lsm_path(RIG_DIRECTORY, name, path);
    sim_fs_put(rig->sim, path, nk_bytes_of_string("no table"));
}

/* Opens a database with three table files and a manifest that contains the given payload. */
static enum nk_err open_with(const struct nk_buf *payload, struct lsm_fault *out_fault)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    for (uint64_t number = 1; number <= 3; number++) {
        put_table_file(&rig, number);
    }
    manifest_file_put(rig.sim, RIG_DIRECTORY "/manifest", nk_buf_bytes(payload), 0);
    enum nk_err err = rig_open(&rig, out_fault);
    rig_deinit(&rig);
    return err;
}

Test(lsm_hostile, rejects_overlapping_tables)
{
    static const struct {
        uint32_t level;
        const char *second[2];
        enum nk_err err;
    } cases[] = {
        {1, {"d", "f"}, NK_OK},      {1, {"a", "a"}, NK_OK},      {1, {"c", "d"}, NK_CORRUPT},
        {1, {"a", "b"}, NK_CORRUPT}, {1, {"a", "z"}, NK_CORRUPT}, {6, {"b", "c"}, NK_CORRUPT},
        {0, {"b", "c"}, NK_OK},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_buf payload = {0};
        struct lsm_fault fault = {0};
        lsm_manifest_state_put_number_next(&payload, 4);
        manifest_file_add(&payload, cases[i].level, 1, "b", "c");
        manifest_file_add(&payload, cases[i].level, 2, cases[i].second[0], cases[i].second[1]);
        manifest_file_add(&payload, cases[i].level, 3, "x", "y");
        cr_expect_eq(open_with(&payload, &fault), cases[i].err, "case %zu", i);
        cr_expect_eq(fault.err, cases[i].err, "case %zu", i);
        nk_buf_deinit(&payload);
    }
}

Test(lsm_hostile, rejects_oversized_next_table_number)
{
    struct nk_buf payload = {0};
    struct lsm_fault fault = {0};
    lsm_manifest_state_put_number_next(&payload, UINT64_MAX);
    cr_expect_eq(open_with(&payload, &fault), NK_CORRUPT);
    cr_expect_eq(fault.offset, 1024);
    nk_buf_deinit(&payload);
}

Test(lsm_hostile, rejects_manifest_without_committed_record)
{
    static const uint64_t lengths[] = {1, 1023, 1024, 1025};
    struct nk_buf payload = {0};
    lsm_manifest_state_put_number_next(&payload, 1);
    for (size_t i = 0; i < NK_COUNT_OF(lengths); i++) {
        struct rig rig;
        struct lsm_options options = rig_options();
        rig_init(&rig, 1, &options);
        manifest_file_put(rig.sim, RIG_DIRECTORY "/manifest", nk_buf_bytes(&payload), lengths[i]);
        cr_expect_eq(rig_open(&rig, NULL), lengths[i] > 1024 ? NK_OK : NK_CORRUPT, "case %zu", i);
        rig_deinit(&rig);
    }
    nk_buf_deinit(&payload);
}

/* lsm_manifest_sync reads the file again, so it cannot rely on the checks of lsm_manifest_load. */
Test(lsm_hostile, sync_rejects_truncated_manifest)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    struct lsm_fault_box faults;
    lsm_fault_init(&faults);
    struct lsm_manifest manifest;
    lsm_manifest_init(&manifest, &rig.fs, RIG_DIRECTORY, &faults);

    /* The file ends before its committed length. */
    manifest_file_put(rig.sim, RIG_DIRECTORY "/manifest", nk_bytes_of_string("record"), 2000);
    cr_expect_eq(lsm_manifest_sync(&manifest), NK_IO);

    sim_fs_put(rig.sim, RIG_DIRECTORY "/manifest", nk_bytes_of_string(""));
    cr_expect_eq(lsm_manifest_sync(&manifest), NK_IO);
    lsm_fault_deinit(&faults);
    rig_deinit(&rig);
}

/* The next table number must exceed the number of every table file, which is impossible for this
 * file. */
Test(lsm_hostile, ignores_file_with_maximum_number)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    struct nk_buf payload = {0};
    lsm_manifest_state_put_number_next(&payload, 1);
    manifest_file_put(rig.sim, RIG_DIRECTORY "/manifest", nk_buf_bytes(&payload), 0);
    put_table_file(&rig, UINT64_MAX);
    rig_must_open(&rig);
    rig_put(&rig, 1, "key", "value");
    rig_flush(&rig);
    rig_reopen(&rig);
    cr_expect_str_eq(rig_get(&rig, "key"), "value");
    cr_expect(sim_fs_exists(rig.sim, RIG_DIRECTORY "/18446744073709551615.sst"));
    nk_buf_deinit(&payload);
    rig_deinit(&rig);
}

/* Checks that a lookup of "key" detects that the named file is not the table in the manifest. */
static void expect_table_mismatch(struct rig *rig, const char *name)
{
    struct lsm_entry entry;
    cr_expect_eq(lsm_get(rig->db, nk_bytes_of_string("key"), LSM_DISK, &entry, NULL), NK_CORRUPT);
    cr_expect_str_eq(lsm_last_fault(rig->db)->file, name);
    cr_expect_str_eq(lsm_last_fault(rig->db)->what, "table digest does not match the manifest");
}

/* Swaps two valid table files of the same size. */
Test(lsm_hostile, detects_swapped_tables)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    rig_put(&rig, 1, "key", "old");
    rig_flush(&rig);
    rig_put(&rig, 2, "key", "new");
    rig_flush(&rig);
    rig_close(&rig);
    struct nk_buf files[2] = {{0}, {0}};
    sim_fs_read(rig.sim, RIG_DIRECTORY "/0000000001.sst", &files[0]);
    sim_fs_read(rig.sim, RIG_DIRECTORY "/0000000002.sst", &files[1]);
    cr_assert_eq(files[0].size, files[1].size);
    sim_fs_put(rig.sim, RIG_DIRECTORY "/0000000001.sst", nk_buf_bytes(&files[1]));
    sim_fs_put(rig.sim, RIG_DIRECTORY "/0000000002.sst", nk_buf_bytes(&files[0]));
    rig_must_open(&rig);
    expect_table_mismatch(&rig, RIG_DIRECTORY "/0000000002.sst");
    nk_buf_deinit(&files[0]);
    nk_buf_deinit(&files[1]);
    rig_deinit(&rig);
}

/* Converts the footer to format version 1, which is four bytes shorter and has no digest. */
static void make_version_1(struct nk_buf *file)
{
    uint8_t *footer = file->data + file->size - LSM_FOOTER_BYTES;
    memmove(footer + 4, footer, 56);
    nk_put_u32(footer + 60, 1);
    nk_put_u32(footer + 64, nk_crc32c(nk_bytes_of(footer + 4, 60)));
}

Test(lsm_hostile, rejects_version_1_table)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    rig_put(&rig, 1, "key", "value");
    rig_flush(&rig);
    rig_close(&rig);
    struct nk_buf file = {0};
    sim_fs_read(rig.sim, RIG_DIRECTORY "/0000000001.sst", &file);
    make_version_1(&file);
    sim_fs_put(rig.sim, RIG_DIRECTORY "/0000000001.sst", nk_buf_bytes(&file));
    rig_must_open(&rig);
    cr_expect_str_eq(rig_get(&rig, "key"), nk_err_name(NK_CORRUPT));
    cr_expect_str_eq(lsm_last_fault(rig.db)->what, "bad footer");
    nk_buf_deinit(&file);
    rig_deinit(&rig);
}

/* Opens a database whose only table holds the keys "a" and "b". The byte at `offset` in the data
 * block is replaced, and the block gets a valid checksum. The key "a" is at offset 3, and the flags
 * of its record follow. */
static void open_with_modified_block(struct rig *rig, size_t offset, uint8_t byte)
{
    struct lsm_options options = rig_options();
    options.compression = LSM_COMPRESSION_NONE;
    rig_init(rig, 1, &options);
    rig_must_open(rig);
    rig_put(rig, 1, "a", "value");
    rig_put(rig, 2, "b", "value");
    rig_flush(rig);
    rig_close(rig);
    struct nk_buf file = {0};
    sim_fs_read(rig->sim, RIG_DIRECTORY "/0000000001.sst", &file);
    size_t size = offset + 1;
    uint8_t type;
    uint32_t raw_size;
    while (!lsm_trailer_decode(file.data, size, 0, &type, &raw_size)) {
        size++;
        cr_assert_leq(size + LSM_TRAILER_BYTES, file.size);
    }
    file.data[offset] = byte;
    lsm_trailer_encode(nk_bytes_of(file.data, size), 0, type, raw_size, file.data + size);
    sim_fs_put(rig->sim, RIG_DIRECTORY "/0000000001.sst", nk_buf_bytes(&file));
    nk_buf_deinit(&file);
    rig_must_open(rig);
}

Test(lsm_hostile, rejects_record_with_unknown_flags)
{
    struct rig rig;
    open_with_modified_block(&rig, 4, 0x80);
    cr_expect_str_eq(rig_get(&rig, "a"), nk_err_name(NK_CORRUPT));
    cr_expect_str_eq(lsm_last_fault(rig.db)->what, "bad record");
    rig_deinit(&rig);
}

Test(lsm_hostile, compaction_rejects_unsorted_table)
{
    struct rig rig;
    open_with_modified_block(&rig, 3, 'c');
    enum nk_err err = NK_OK;
    for (uint64_t index = 3; index < 40 && err == NK_OK; index += 2) {
        rig_put(&rig, index, "a", "value");
        rig_put(&rig, index + 1, "z", "value");
        lsm_request_flush(rig.db);
        err = rig_work(&rig, SIZE_MAX);
    }
    cr_assert_eq(err, NK_CORRUPT);
    cr_expect_str_eq(lsm_last_fault(rig.db)->file, RIG_DIRECTORY "/0000000001.sst");
    cr_expect_str_eq(lsm_last_fault(rig.db)->what, "keys are out of order");
    rig_deinit(&rig);
}

/* Opens a database next to a stray table file with the given number, writes to it and reopens it
 * twice. `ours` is whether the file should be treated as an orphan of the database. */
static void run_with_stray_table(uint64_t number, bool ours)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    struct nk_buf payload = {0};
    char name[LSM_FILE_NAME_BYTES_MAX];
    char path[NK_PATH_BYTES_MAX];
    rig_init(&rig, 1, &options);
    lsm_manifest_state_put_number_next(&payload, 7);
    manifest_file_put(rig.sim, RIG_DIRECTORY "/manifest", nk_buf_bytes(&payload), 0);
    put_table_file(&rig, number);
    lsm_table_name(number, name);
    lsm_path(RIG_DIRECTORY, name, path);
    rig_must_open(&rig);
    cr_expect_neq(sim_fs_exists(rig.sim, path), ours, "%s", name);
    rig_put(&rig, 1, "key", "value");
    rig_flush(&rig);
    lsm_table_name(ours ? number + 1 : 7, name);
    lsm_path(RIG_DIRECTORY, name, path);
    cr_expect(sim_fs_exists(rig.sim, path), "%s", name);
    for (size_t i = 0; i < 2; i++) {
        rig_reopen(&rig);
        cr_expect_str_eq(rig_get(&rig, "key"), "value", "%s", name);
    }
    nk_buf_deinit(&payload);
    rig_deinit(&rig);
}

/* The number of an orphan is never reused, but a file whose number is far above the next table
 * number does not belong to the database. */
Test(lsm_hostile, ignores_file_far_above_next_number)
{
    const uint64_t gap = (uint64_t)1 << 32;
    run_with_stray_table(7, true);
    run_with_stray_table(7 + gap - 1, true);
    run_with_stray_table(7 + gap, false);
    run_with_stray_table(((uint64_t)1 << 62) - 1, false);
}

Test(lsm_hostile, rejects_tables_without_manifest)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    put_table_file(&rig, ((uint64_t)1 << 62) - 1);
    cr_expect_eq(rig_open(&rig, NULL), NK_CORRUPT);
    rig_deinit(&rig);
}

/* Removing a table moves another table into the vacated array slot, and the index must be updated
 * accordingly. */
Test(lsm_hostile, adds_and_removes_tables_in_any_order)
{
    struct nk_prng prng;
    struct lsm_manifest_state state;

    /* The level of each table number, or 0 if the table is absent. */
    uint32_t levels[64] = {0};
    size_t count = 0;
    nk_prng_init(&prng, 5);
    lsm_manifest_state_init(&state);
    struct nk_buf payload = {0};
    lsm_manifest_state_put_number_next(&payload, NK_COUNT_OF(levels));
    cr_assert_eq(lsm_manifest_state_apply(&state, nk_buf_bytes(&payload)), NK_OK);
    for (size_t i = 0; i < 20000; i++) {
        uint64_t number = nk_prng_below(&prng, NK_COUNT_OF(levels));
        nk_buf_clear(&payload);
        if (levels[number] == 0) {
            levels[number] = 1 + (uint32_t)nk_prng_below(&prng, LSM_LEVEL_COUNT - 1);
            manifest_file_add(&payload, levels[number], number, "a", "b");
            count++;
        } else {
            lsm_manifest_state_put_remove(&payload, levels[number], number);
            levels[number] = 0;
            count--;
        }
        cr_assert_eq(lsm_manifest_state_apply(&state, nk_buf_bytes(&payload)), NK_OK);
        cr_assert_eq(lsm_manifest_state_has(&state, number), levels[number] != 0);
        cr_assert_eq(state.table_count, count);
        for (size_t t = 0; t < count; t++) {
            cr_assert_eq(state.tables[t].level, levels[state.tables[t].meta.number]);
        }
    }
    nk_buf_deinit(&payload);
    lsm_manifest_state_deinit(&state);
}

Test(lsm_hostile, rejects_duplicate_add_and_mismatched_remove)
{
    struct nk_buf payload = {0};
    struct lsm_fault fault = {0};
    lsm_manifest_state_put_number_next(&payload, 4);
    manifest_file_add(&payload, 1, 1, "a", "b");
    manifest_file_add(&payload, 2, 1, "c", "d");
    cr_expect_eq(open_with(&payload, &fault), NK_CORRUPT);
    nk_buf_clear(&payload);
    lsm_manifest_state_put_number_next(&payload, 4);
    manifest_file_add(&payload, 1, 1, "a", "b");
    lsm_manifest_state_put_remove(&payload, 2, 1);
    cr_expect_eq(open_with(&payload, &fault), NK_CORRUPT);
    nk_buf_deinit(&payload);
}

Test(lsm_hostile, rejects_inconsistent_table_metadata)
{
    static const struct lsm_table_meta good = {
        .number = 1, .size_bytes = 100, .record_count = 2, .index_min = 1, .index_max = 2};
    struct lsm_table_meta metas[] = {good, good, good, good, good, good, good};
    metas[0].record_count = 0;
    metas[1].tombstone_count = 3;
    metas[2].index_min = 3;
    metas[3].size_bytes = 0;
    metas[4].size_bytes = UINT64_MAX;
    metas[5].expire_count = 3;
    metas[6].expire_min_ms = 1;
    for (size_t i = 0; i < NK_COUNT_OF(metas); i++) {
        struct lsm_fault fault = {0};
        struct nk_buf payload = {0};
        metas[i].smallest = nk_bytes_of_string("a");
        metas[i].largest = nk_bytes_of_string("b");
        lsm_manifest_state_put_number_next(&payload, 4);
        lsm_manifest_state_put_add(&payload, 0, &metas[i]);
        cr_expect_eq(open_with(&payload, &fault), NK_CORRUPT, "case %zu", i);
        nk_buf_deinit(&payload);
    }
}
