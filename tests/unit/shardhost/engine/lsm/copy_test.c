/* Tests copying a checkpoint file by file, as a snapshot transfer between hosts does. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "services/shardhost/engine/lsm/names.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_copy, .timeout = 60);

#define OTHER       "lsm/shard-8"
#define CHUNK_BYTES ((size_t)100)

static struct rig rig;

/* The number of chunks that were transferred rather than linked. */
static size_t chunks;

static void setup(void)
{
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    chunks = 0;
}

static void teardown(void)
{
    rig_deinit(&rig);
}

/* Writes the given range of keys and flushes them to one table. */
static void flush_keys(uint64_t first, uint64_t last)
{
    for (uint64_t n = first; n <= last; n++) {
        char key[16];
        (void)snprintf(key, sizeof key, "key-%03u", (unsigned)n);
        rig_put(&rig, n, key, key);
    }
    rig_flush(&rig);
}

static enum nk_err add_chunk(struct lsm_copy *copy, const struct lsm_checkpoint *from, bool corrupt)
{
    uint64_t offset;
    uint64_t size;
    struct nk_buf data = {0};
    const char *file = lsm_copy_file(copy, &offset);
    cr_assert_eq(lsm_checkpoint_read(from, file, offset, CHUNK_BYTES, &data, &size), NK_OK);
    data.data[data.size - 1] ^= corrupt;
    enum nk_err err = lsm_copy_add(copy, size, nk_buf_bytes(&data));
    nk_buf_deinit(&data);
    chunks++;
    return err;
}

/* Transfers up to `count` chunks. */
static void copy_chunks(struct lsm_copy *copy, const struct lsm_checkpoint *from, size_t count)
{
    uint64_t offset;
    for (size_t i = 0; i < count; i++) {
        while (lsm_copy_links(copy)) {
            cr_assert_eq(lsm_copy_link(copy), NK_OK);
        }
        if (lsm_copy_file(copy, &offset) == NULL) {
            return;
        }
        cr_assert_eq(add_chunk(copy, from, false), NK_OK);
    }
}

static void check_copy(const char *directory, uint64_t last)
{
    rig_close(&rig);
    cr_assert_eq(lsm_open(rig.engine, OTHER, &rig.db, NULL), NK_OK);
    lsm_ingest(rig.db, directory);
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    for (uint64_t n = 1; n <= last; n++) {
        char key[16];
        (void)snprintf(key, sizeof key, "key-%03u", (unsigned)n);
        cr_assert_str_eq(rig_get(&rig, key), key);
    }
}

static void copy_all(struct lsm_copy *copy)
{
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    copy_chunks(copy, checkpoint, SIZE_MAX);
    lsm_checkpoint_end(&checkpoint);
}

Test(lsm_copy, copies_all_records, .init = setup, .fini = teardown)
{
    flush_keys(1, 20);
    flush_keys(21, 50);
    struct lsm_copy *copy;
    lsm_copy_new(rig.engine, "copies/1", NULL, &copy);
    copy_all(copy);
    lsm_copy_free(&copy);
    check_copy("copies/1", 50);
}

Test(lsm_copy, fetches_corrupt_file_again, .init = setup, .fini = teardown)
{
    flush_keys(1, 20);
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    struct lsm_copy *copy;
    uint64_t offset;
    size_t corruptions = 0;
    lsm_copy_new(rig.engine, "copies/1", NULL, &copy);
    for (size_t chunk = 0; chunk < 1000 && lsm_copy_file(copy, &offset) != NULL; chunk++) {
        enum nk_err err = add_chunk(copy, checkpoint, chunk == 10 || chunk == 24);
        if (err == NK_CORRUPT) {
            (void)lsm_copy_file(copy, &offset);
            cr_expect_eq(offset, 0);
            corruptions++;
        }
        while (lsm_copy_links(copy)) {
            cr_assert_eq(lsm_copy_link(copy), NK_OK);
        }
    }
    lsm_checkpoint_end(&checkpoint);
    cr_expect_eq(corruptions, 2, "the manifest and the table");
    cr_expect_null(lsm_copy_file(copy, &offset));
    lsm_copy_free(&copy);
    check_copy("copies/1", 20);
}

Test(lsm_copy, reuses_tables_of_previous_copy, .init = setup, .fini = teardown)
{
    flush_keys(1, 50);
    struct lsm_copy *first;
    lsm_copy_new(rig.engine, "copies/1", NULL, &first);
    copy_all(first);
    size_t all = chunks;
    flush_keys(51, 52);
    struct lsm_copy *second;
    lsm_copy_new(rig.engine, "copies/2", &first, &second);
    cr_assert_null(first);

    /* Replace the second copy before it has received anything. */
    struct lsm_copy *third;
    lsm_copy_new(rig.engine, "copies/3", &second, &third);
    copy_all(third);
    cr_expect_lt(chunks - all, all, "%zu and %zu", all, chunks - all);
    cr_expect_not(sim_fs_exists(rig.sim, "copies/1/manifest"));
    lsm_copy_free(&third);
    check_copy("copies/3", 52);
}

/* A power loss may preserve any subset of the unsynced writes. */
Test(lsm_copy, resumes_after_crash, .init = setup, .fini = teardown)
{
    flush_keys(1, 50);
    flush_keys(51, 100);
    struct lsm_copy *copy;
    lsm_copy_new(rig.engine, "copies/1", NULL, &copy);
    copy_all(copy);
    lsm_copy_free(&copy);
    size_t all = chunks;
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    char directory[48];
    for (size_t count = 1; count < all; count++) {
        lsm_copy_new(rig.engine, "copies/2", NULL, &copy);
        struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
        copy_chunks(copy, checkpoint, count);
        lsm_checkpoint_end(&checkpoint);
        lsm_copy_free(&copy);
        rig_close(&rig);
        bool power_loss = count % 2 == 0;
        if (power_loss) {
            sim_fs_crash(rig.sim, &prng);
        } else {
            sim_fs_kill(rig.sim);
        }
        rig_must_open(&rig);
        struct lsm_copy *previous = NULL;
        (void)lsm_copy_open(rig.engine, "copies/2", &previous);
        (void)snprintf(directory, sizeof directory, "copies/after-%zu", count);
        lsm_copy_new(rig.engine, directory, &previous, &copy);
        chunks = 0;
        copy_all(copy);
        cr_expect(power_loss || count < all * 3 / 4 || chunks < all * 3 / 4, "%zu, then %zu of %zu",
                  count, chunks, all);
        lsm_copy_free(&copy);
        cr_assert_eq(lsm_remove(rig.engine, "copies/2"), NK_OK);
    }
    check_copy(directory, 100);
}

enum interruption {
    /* The process is killed right after the sync. */
    KILLED,
    SYNC_FAILS,
    /* The sync and all later operations fail until the process is killed. */
    DISK_FAILS,
};

/* Copies a database with one table to copies/1, and is interrupted at the sync of that table. */
static struct lsm_copy *copy_until_sync(enum interruption interruption)
{
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    struct lsm_copy *copy;
    lsm_copy_new(rig.engine, "copies/1", NULL, &copy);
    uint64_t offset;
    const char *file;
    do {
        copy_chunks(copy, checkpoint, 1);
        file = lsm_copy_file(copy, &offset);
    } while (lsm_copy_file_size(copy) == 0 || offset + CHUNK_BYTES < lsm_copy_file_size(copy));
    uint64_t size;
    struct nk_buf data = {0};
    cr_assert_eq(lsm_checkpoint_read(checkpoint, file, offset, CHUNK_BYTES, &data, &size), NK_OK);
    lsm_checkpoint_end(&checkpoint);
    if (interruption == KILLED) {
        cr_assert_eq(lsm_copy_add(copy, size, nk_buf_bytes(&data)), NK_OK);
    } else {
        /* The operations are the open, the write and the sync. */
        sim_fs_fail_at(rig.sim, 3, NK_IO);
        if (interruption == DISK_FAILS) {
            sim_fs_cut_power_after(rig.sim, 3);
        }
        cr_assert_eq(lsm_copy_add(copy, size, nk_buf_bytes(&data)), NK_IO);
    }
    nk_buf_deinit(&data);
    return copy;
}

Test(lsm_copy, fetches_table_again_after_failed_sync, .init = setup, .fini = teardown)
{
    flush_keys(1, 50);
    struct lsm_copy *copy = copy_until_sync(SYNC_FAILS);
    uint64_t offset;
    cr_expect_not_null(lsm_copy_file(copy, &offset));
    cr_expect_eq(offset, 0);
    copy_all(copy);
    lsm_copy_free(&copy);
    check_copy("copies/1", 50);
}

/* Starts a copy in `directory` that reuses the tables that a killed process left in `left`. */
static struct lsm_copy *resume_copy(const char *left, const char *directory)
{
    struct lsm_copy *previous;
    cr_assert_eq(lsm_copy_open(rig.engine, left, &previous), NK_OK);
    struct lsm_copy *copy;
    lsm_copy_new(rig.engine, directory, &previous, &copy);
    return copy;
}

/* Completes and installs the copy in `left`, and checks that it survives a power loss. */
static void check_resumed_copy_is_durable(const char *left, uint64_t seed)
{
    struct lsm_copy *copy = resume_copy(left, "copies/last");
    copy_all(copy);
    lsm_copy_free(&copy);
    check_copy("copies/last", 50);

    rig_close(&rig);
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    sim_fs_crash(rig.sim, &prng);
    cr_assert_eq(lsm_open(rig.engine, OTHER, &rig.db, NULL), NK_OK);
    cr_assert_str_eq(rig_get(&rig, "key-050"), "key-050");
}

Test(lsm_copy, reused_table_survives_power_loss)
{
    for (uint64_t seed = 1; seed <= 10; seed++) {
        setup();
        flush_keys(1, 50);
        struct lsm_copy *copy = copy_until_sync(KILLED);
        lsm_copy_free(&copy);
        check_resumed_copy_is_durable("copies/1", seed);
        teardown();
    }
}

Test(lsm_copy, does_not_reuse_table_after_failed_sync_and_restart)
{
    for (uint64_t seed = 1; seed <= 10; seed++) {
        struct lsm_options options = rig_options();
        rig_init(&rig, seed, &options);
        rig_must_open(&rig);
        flush_keys(1, 50);
        struct lsm_copy *copy = copy_until_sync(DISK_FAILS);
        lsm_copy_free(&copy);
        rig_close(&rig);
        sim_fs_kill(rig.sim);
        rig_must_open(&rig);
        copy = resume_copy("copies/1", "copies/2");
        struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
        while (!lsm_copy_links(copy)) {
            cr_assert_eq(add_chunk(copy, checkpoint, false), NK_OK);
        }
        lsm_checkpoint_end(&checkpoint);
        cr_assert_eq(lsm_copy_link(copy), NK_OK);
        cr_expect_gt(lsm_copy_missing_bytes(copy), 0);
        lsm_copy_free(&copy);
        check_resumed_copy_is_durable("copies/2", seed);
        teardown();
    }
}

/* Returns a copy in copies/2 that is about to reuse the table in copies/1. */
static struct lsm_copy *copy_until_reuse(void)
{
    flush_keys(1, 50);
    struct lsm_copy *copy = copy_until_sync(KILLED);
    lsm_copy_free(&copy);
    copy = resume_copy("copies/1", "copies/2");
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig.db);
    while (!lsm_copy_links(copy)) {
        cr_assert_eq(add_chunk(copy, checkpoint, false), NK_OK);
    }
    lsm_checkpoint_end(&checkpoint);
    return copy;
}

/* Fails one operation while a table is reused, and then kills the process again. Returns
 * false if the reuse has fewer operations. */
static bool check_fault_during_reuse(uint64_t operation, uint64_t seed)
{
    setup();
    struct lsm_copy *copy = copy_until_reuse();
    sim_fs_fail_at(rig.sim, operation, NK_IO);
    enum nk_err err = lsm_copy_link(copy);
    lsm_copy_free(&copy);
    bool injected = sim_fs_io_faults(rig.sim) > 0;
    sim_fs_fail_at(rig.sim, 0, NK_IO);
    check_resumed_copy_is_durable(err == NK_OK ? "copies/2" : "copies/1", seed);
    teardown();
    return injected;
}

Test(lsm_copy, reused_table_survives_fault_and_power_loss)
{
    for (uint64_t seed = 1; seed <= 10; seed++) {
        for (uint64_t operation = 1; check_fault_during_reuse(operation, seed); operation++) {
        }
    }
}

Test(lsm_copy, reuses_table_after_descriptor_shortage)
{
    for (uint64_t operation = 1, count = 1; operation <= count; operation++) {
        setup();
        struct lsm_copy *copy = copy_until_reuse();
        uint64_t first = sim_fs_operations(rig.sim);
        sim_fs_fail_at(rig.sim, operation, NK_BUSY);
        if (lsm_copy_link(copy) != NK_OK) {
            cr_assert_eq(lsm_copy_link(copy), NK_OK);
        }
        count = sim_fs_operations(rig.sim) - first;
        uint64_t offset;
        cr_expect_null(lsm_copy_file(copy, &offset));
        lsm_copy_free(&copy);
        teardown();
    }
}
