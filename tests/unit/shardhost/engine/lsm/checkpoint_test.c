#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "tests/unit/shardhost/engine/lsm/checkpoint_copy.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_checkpoint, .timeout = 120);

#define CHECKPOINT "lsm/checkpoint"
#define OTHER      "lsm/shard-8"
#define KEYS       11

/* Entry n writes "value n" to key n % KEYS, so the contents at any index are predictable. */
static void write_entries(struct rig *rig, uint64_t first, uint64_t last)
{
    for (uint64_t n = first; n <= last; n++) {
        char key[16];
        char value[32];
        (void)snprintf(key, sizeof key, "key-%02u", (unsigned)(n % KEYS));
        (void)snprintf(value, sizeof value, "value %u", (unsigned)n);
        rig_put(rig, n, key, value);
    }
}

static void flush_entries(struct rig *rig, uint64_t first, uint64_t last)
{
    write_entries(rig, first, last);
    rig_flush(rig);
}

static uint64_t applied_of(const struct lsm_db *db)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(db, &applied, &state);
    return applied.index;
}

static void check_contents(struct rig *rig, uint64_t index)
{
    cr_assert_eq(applied_of(rig->db), index);
    for (uint64_t n = 1; n <= KEYS; n++) {
        char key[16];
        char expected[32] = "";
        (void)snprintf(key, sizeof key, "key-%02u", (unsigned)(n % KEYS));
        for (uint64_t last = n; last <= index; last += KEYS) {
            (void)snprintf(expected, sizeof expected, "value %u", (unsigned)last);
        }
        cr_assert_str_eq(rig_get(rig, key), expected);
    }
}

/* Syncs the manifest and the directories of the copy. lsm_copy syncs only the tables, because a
 * transfer can fetch everything else again. */
static enum nk_err sync_copy_metadata(const struct nk_fs *fs)
{
    struct nk_file *manifest = NULL;
    enum nk_err err = nk_fs_open(fs, CHECKPOINT "/manifest", NK_FS_WRITE, &manifest);
    if (err == NK_OK) {
        err = nk_fs_sync(fs, manifest);
    }
    nk_fs_close(fs, &manifest);
    const char *const directories[] = {CHECKPOINT, "lsm"};
    for (size_t i = 0; i < NK_COUNT_OF(directories) && err == NK_OK; i++) {
        err = nk_fs_sync_dir(fs, directories[i]);
    }
    return err;
}

static enum nk_err make_checkpoint(struct rig *rig)
{
    struct lsm_checkpoint *checkpoint = lsm_checkpoint_begin(rig->db);
    enum nk_err err = checkpoint_copy(rig->engine, checkpoint, CHECKPOINT);
    lsm_checkpoint_end(&checkpoint);
    return err == NK_OK ? sync_copy_metadata(&rig->fs) : err;
}

static enum nk_err open_at(struct rig *rig, const char *directory)
{
    rig_close(rig);
    return lsm_open(rig->engine, directory, &rig->db, NULL);
}

static struct rig rig;

static void setup(void)
{
    struct lsm_options options = rig_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
}

static void teardown(void)
{
    rig_deinit(&rig);
}

Test(lsm_checkpoint, opens_as_independent_database, .init = setup, .fini = teardown)
{
    flush_entries(&rig, 1, 20);
    write_entries(&rig, 21, 25);
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    flush_entries(&rig, 26, 60);
    cr_assert_eq(open_at(&rig, CHECKPOINT), NK_OK);
    check_contents(&rig, 20);
    flush_entries(&rig, 21, 30);
    check_contents(&rig, 30);
    rig_reopen(&rig);
    check_contents(&rig, 60);
    cr_assert_eq(lsm_remove(rig.engine, CHECKPOINT), NK_OK);
    check_contents(&rig, 60);
}

Test(lsm_checkpoint, contains_the_keys_of_every_table, .init = setup, .fini = teardown)
{
    flush_entries(&rig, 1, KEYS);
    flush_entries(&rig, KEYS + 1, KEYS + 2);
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    cr_assert_eq(open_at(&rig, CHECKPOINT), NK_OK);
    check_contents(&rig, KEYS + 2);
}

Test(lsm_checkpoint, supports_empty_database, .init = setup, .fini = teardown)
{
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    cr_assert_eq(open_at(&rig, CHECKPOINT), NK_OK);
    check_contents(&rig, 0);
}

Test(lsm_checkpoint, ingest_replaces_all_contents, .init = setup, .fini = teardown)
{
    flush_entries(&rig, 1, 40);
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    cr_assert_eq(open_at(&rig, OTHER), NK_OK);
    rig_put(&rig, 3, "only here", "gone after");
    rig_flush(&rig);
    rig_put(&rig, 5, "not durable", "gone too");
    lsm_ingest(rig.db, CHECKPOINT);
    cr_expect(lsm_ingesting(rig.db));
    cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    cr_expect_not(lsm_ingesting(rig.db));
    check_contents(&rig, 40);
    cr_expect_str_eq(rig_get(&rig, "only here"), "");
    cr_expect_str_eq(rig_get(&rig, "not durable"), "");
    cr_assert_eq(lsm_remove(rig.engine, CHECKPOINT), NK_OK);
    flush_entries(&rig, 41, 50);
    cr_assert_eq(open_at(&rig, OTHER), NK_OK);
    check_contents(&rig, 50);
}

Test(lsm_checkpoint, ingest_rejects_older_checkpoint, .init = setup, .fini = teardown)
{
    flush_entries(&rig, 1, 20);
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    flush_entries(&rig, 21, 40);
    lsm_ingest(rig.db, CHECKPOINT);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_CONFLICT);
    cr_expect_not(lsm_ingesting(rig.db));
    check_contents(&rig, 40);
    flush_entries(&rig, 41, 60);
    check_contents(&rig, 60);
}

Test(lsm_checkpoint, ingest_rejects_corrupt_checkpoint, .init = setup, .fini = teardown)
{
    struct nk_buf names = {0};
    flush_entries(&rig, 1, 20);
    cr_assert_eq(make_checkpoint(&rig), NK_OK);
    cr_assert_eq(open_at(&rig, OTHER), NK_OK);
    flush_entries(&rig, 1, 5);
    const char *const targets[] = {"/manifest", "/0000000001.sst"};
    for (size_t i = 0; i < NK_COUNT_OF(targets); i++) {
        char path[64];
        (void)snprintf(path, sizeof path, CHECKPOINT "%s", targets[i]);

        /* Corrupt the first record of the manifest, or the footer of the table. */
        uint64_t offset = i == 0 ? 1030 : 0;
        if (i == 1) {
            struct nk_buf bytes = {0};
            sim_fs_read(rig.sim, path, &bytes);
            offset = bytes.size - 40;
            nk_buf_deinit(&bytes);
        }
        sim_fs_flip_bits(rig.sim, path, offset, 1);
        lsm_ingest(rig.db, CHECKPOINT);
        cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_CORRUPT, "%s", targets[i]);
        cr_expect_not(lsm_ingesting(rig.db));
        check_contents(&rig, 5);
        sim_fs_flip_bits(rig.sim, path, offset, 1);
    }
    lsm_ingest(rig.db, "lsm/nowhere");
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_CORRUPT);
    cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    sim_fs_list(rig.sim, OTHER, &names);
    nk_buf_append_u8(&names, 0);
    cr_expect_str_eq((const char *)names.data, "0000000001.sst\nmanifest\n",
                     "a failed ingestion must leave no files");
    nk_buf_deinit(&names);
    check_contents(&rig, 5);
}

/* The copy must sync the contents of its tables, because an ingestion only links them. */
Test(lsm_checkpoint, survives_power_loss)
{
    for (uint64_t seed = 1; seed <= 32; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        setup();
        flush_entries(&rig, 1, 20);
        flush_entries(&rig, 21, 40);
        cr_assert_eq(make_checkpoint(&rig), NK_OK);
        rig_close(&rig);
        sim_fs_crash(rig.sim, &prng);
        cr_assert_eq(open_at(&rig, CHECKPOINT), NK_OK, "seed %u", (unsigned)seed);
        check_contents(&rig, 40);
        teardown();
    }
}

Test(lsm_checkpoint, removed_database_reopens_empty, .init = setup, .fini = teardown)
{
    flush_entries(&rig, 1, 20);
    rig_close(&rig);
    cr_expect_eq(lsm_remove(rig.engine, RIG_DIRECTORY), NK_OK);
    cr_expect_eq(lsm_remove(rig.engine, RIG_DIRECTORY), NK_OK, "removal must be idempotent");
    cr_expect_not(sim_fs_exists(rig.sim, RIG_DIRECTORY));
    rig_must_open(&rig);
    check_contents(&rig, 0);
}

/* ---- Failing each file system operation in turn ---- */

/* The durable indexes of the destination database and of the checkpoint. */
#define BEFORE 24
#define AFTER  60

struct scenario {
    /* Set once the removal of the source and the checkpoint has started. */
    bool removal_started;

    /* Whether writing and ingesting the checkpoint reported success. */
    bool written;
    bool ingested;
};

static void run_scenario(void *ctx, struct sim_fs *sim)
{
    struct scenario *scenario = ctx;
    memset(scenario, 0, sizeof *scenario);
    struct rig r;
    struct lsm_options options = rig_options();
    rig_init_on(&r, sim, &options);
    bool ok = rig_open(&r, NULL) == NK_OK;
    for (uint64_t n = 1; ok && n <= AFTER; n += 12) {
        write_entries(&r, n, n + 11);
        lsm_request_flush(r.db);
        ok = rig_work(&r, 2000) == NK_OK;
    }
    ok = ok && make_checkpoint(&r) == NK_OK;
    scenario->written = ok;
    ok = ok && open_at(&r, OTHER) == NK_OK;
    if (ok) {
        write_entries(&r, 1, BEFORE);
        lsm_request_flush(r.db);
        ok = rig_work(&r, SIZE_MAX) == NK_OK;
    }
    if (ok) {
        lsm_ingest(r.db, CHECKPOINT);
        ok = rig_work(&r, SIZE_MAX) == NK_OK;
        scenario->ingested = !lsm_ingesting(r.db) && ok;
    }
    if (ok) {
        scenario->removal_started = true;
        rig_close(&r);
        ok = lsm_remove(r.engine, RIG_DIRECTORY) == NK_OK &&
             lsm_remove(r.engine, CHECKPOINT) == NK_OK;
    }
    rig_deinit(&r);
}

static void check_source(struct rig *r, const struct scenario *scenario)
{
    cr_assert_eq(open_at(r, RIG_DIRECTORY), NK_OK);
    uint64_t index = applied_of(r->db);
    cr_assert(index == 0 || index % 12 == 0);
    bool complete = scenario->ingested && !scenario->removal_started;
    cr_assert(index == AFTER || !complete);
    check_contents(r, index);
}

static void check_destination(struct rig *r, const struct scenario *scenario)
{
    cr_assert_eq(open_at(r, OTHER), NK_OK);
    uint64_t index = applied_of(r->db);
    cr_assert(index == AFTER || ((index == 0 || index == BEFORE) && !scenario->ingested));
    check_contents(r, index);
    flush_entries(r, index + 1, AFTER + 5);
    check_contents(r, AFTER + 5);
}

/* A finished copy of a checkpoint must be complete, and an unfinished copy must be removable. A
 * copy that is being removed must be either complete or empty. */
static void check_checkpoint(struct rig *r, const struct sim_fs *sim,
                             const struct scenario *scenario)
{
    bool has_manifest = sim_fs_exists(sim, CHECKPOINT "/manifest");
    cr_assert(has_manifest || !scenario->written || scenario->removal_started);
    enum nk_err err = open_at(r, CHECKPOINT);
    if (has_manifest && (scenario->written || err == NK_OK)) {
        cr_assert_eq(err, NK_OK);
        check_contents(r, AFTER);
    } else if (err == NK_OK) {
        cr_assert_eq(applied_of(r->db), 0);
    } else {
        cr_assert_eq(err, NK_CORRUPT);
    }
    rig_close(r);
    cr_assert_eq(lsm_remove(r->engine, CHECKPOINT), NK_OK);
    cr_assert_eq(lsm_open(r->engine, CHECKPOINT, &r->db, NULL), NK_OK);
    cr_assert_eq(applied_of(r->db), 0);
}

static void check_scenario(void *ctx, struct sim_fs *sim)
{
    const struct scenario *scenario = ctx;
    struct rig r;
    struct lsm_options options = rig_options();
    rig_init_on(&r, sim, &options);
    check_source(&r, scenario);
    check_checkpoint(&r, sim, scenario);
    check_destination(&r, scenario);
    rig_deinit(&r);
}

static void run_all(enum sim_fs_fault fault)
{
    struct scenario scenario;
    struct sim_fs_scenario fs_scenario = {
        .run = run_scenario, .check = check_scenario, .ctx = &scenario};
    for (uint64_t seed = 1; seed <= 4; seed++) {
        cr_expect_gt(sim_fs_every_nth_failure(&fs_scenario, fault, seed), 60);
    }
}

Test(lsm_checkpoint, recovers_from_io_error_at_every_call)
{
    run_all(SIM_FS_FAULT_IO);
}

Test(lsm_checkpoint, recovers_from_full_disk_at_every_call)
{
    run_all(SIM_FS_FAULT_NO_SPACE);
}

Test(lsm_checkpoint, recovers_from_power_loss_at_every_call)
{
    run_all(SIM_FS_FAULT_POWER_CUT);
}
