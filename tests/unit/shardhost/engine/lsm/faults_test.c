/* Runs writes, flushes, compactions and reopens while failing each file system call in turn. After
 * recovery, all durable entries must be present, and the database must contain nothing that was not
 * written. */

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_faults, .timeout = 120);

#define KEYS    23
#define ENTRIES 260

struct scenario {
    /* The last index that was reported as durable, and the last index that was written. */
    uint64_t durable;
    uint64_t written;

    /* Whether to resume after a resource shortage instead of restarting. */
    bool keep_running;

    /* The number of shortages that the run recovered from. */
    size_t failures;
};

static struct lsm_options scenario_options(void)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 6 * NK_KIB;

    /* Use small tables so that compactions install their output incrementally. */
    options.table_bytes = NK_KIB / 4;
    options.fanout = 2;
    options.block_cache_bytes = 0;
    return options;
}

static void key_of(uint64_t entry, char out[16])
{
    (void)snprintf(out, 16, "key-%02u", (unsigned)(entry * 7 % KEYS));
}

static void write_entry(struct rig *rig, uint64_t entry)
{
    char key[16];
    char value[64];
    key_of(entry, key);
    (void)snprintf(value, sizeof value, "value of entry %u", (unsigned)entry);
    if (entry % 5 == 0) {
        rig_delete(rig, entry, key);
    } else {
        rig_put(rig, entry, key, value);
    }
}

/* Returns the last entry up to `applied` that wrote the same key as `entry`. */
static uint64_t last_writer(uint64_t entry, uint64_t applied)
{
    uint64_t last = 0;
    for (uint64_t i = 1; i <= applied; i++) {
        if (i * 7 % KEYS == entry * 7 % KEYS) {
            last = i;
        }
    }
    return last;
}

static void check_contents(struct rig *rig, uint64_t applied)
{
    for (uint64_t entry = 1; entry <= KEYS; entry++) {
        char key[16];
        char expected[64];
        key_of(entry, key);
        uint64_t last = last_writer(entry, applied);
        (void)snprintf(expected, sizeof expected, "value of entry %u", (unsigned)last);
        const char *found = rig_get(rig, key);
        bool gone = strcmp(found, "") == 0 || strcmp(found, "-") == 0;
        bool correct = last == 0 || last % 5 == 0 ? gone : strcmp(found, expected) == 0;
        cr_assert(correct, "at %u: %s is \"%s\"", (unsigned)applied, key, found);
    }
}

/* Runs all pending background work in slices. Returns false if an error ends the run. */
static bool run_background_work(struct scenario *scenario, struct rig *rig)
{
    enum nk_err err = rig_work(rig, 700);
    scenario->durable = lsm_durable(rig->db).index;
    if (nk_err_is_shortage(err) && scenario->keep_running) {
        scenario->failures++;
        check_contents(rig, scenario->written);
        err = rig_work(rig, 700);
        scenario->durable = lsm_durable(rig->db).index;
    }
    return err == NK_OK;
}

static bool reopen_and_replay(struct scenario *scenario, struct rig *rig)
{
    rig_close(rig);
    if (rig_open(rig, NULL) != NK_OK) {
        return false;
    }
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(rig->db, &applied, &state);
    for (uint64_t entry = applied.index + 1; entry <= scenario->written; entry++) {
        write_entry(rig, entry);
    }
    return true;
}

static void run_scenario(void *ctx, struct sim_fs *sim)
{
    struct scenario *scenario = ctx;
    scenario->durable = 0;
    scenario->written = 0;
    scenario->failures = 0;
    struct rig rig;
    struct lsm_options options = scenario_options();
    rig_init_on(&rig, sim, &options);
    bool keep_running = rig_open(&rig, NULL) == NK_OK;
    struct lsm_snapshot *snapshot = NULL;
    while (keep_running && scenario->written < ENTRIES) {
        write_entry(&rig, ++scenario->written);
        if (scenario->written % 10 == 0) {
            lsm_request_flush(rig.db);
            keep_running = run_background_work(scenario, &rig);
        }
        if (keep_running && scenario->written % 90 == 35) {
            snapshot = lsm_snapshot_acquire(rig.db);
        } else if (keep_running && scenario->written % 90 == 75) {
            lsm_snapshot_release(&snapshot);
            keep_running = reopen_and_replay(scenario, &rig);
        }
    }
    lsm_snapshot_release(&snapshot);
    rig_deinit(&rig);
}

static void check_scenario(void *ctx, struct sim_fs *sim)
{
    struct scenario *scenario = ctx;
    struct rig rig;
    struct lsm_options options = scenario_options();
    rig_init_on(&rig, sim, &options);
    rig_must_open(&rig);
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(rig.db, &applied, &state);
    cr_assert_geq(applied.index, scenario->durable);
    cr_assert_leq(applied.index, scenario->written);
    check_contents(&rig, applied.index);
    /* The database must remain usable after recovery. */
    for (uint64_t entry = applied.index + 1; entry <= ENTRIES; entry++) {
        write_entry(&rig, entry);
        if (entry % 10 == 0) {
            rig_flush(&rig);
        }
    }
    check_contents(&rig, ENTRIES);
    rig_deinit(&rig);
}

static void run_all(enum sim_fs_fault fault, bool keep_running)
{
    struct scenario scenario = {.keep_running = keep_running};
    struct sim_fs_scenario fs_scenario = {
        .run = run_scenario, .check = check_scenario, .ctx = &scenario};
    for (uint64_t seed = 1; seed <= 2; seed++) {
        uint64_t operations = sim_fs_every_nth_failure(&fs_scenario, fault, seed);
        cr_expect_gt(operations, 200);
    }
}

Test(lsm_faults, recovers_from_io_error_at_every_call)
{
    run_all(SIM_FS_FAULT_IO, false);
}

Test(lsm_faults, recovers_from_full_disk_at_every_call)
{
    run_all(SIM_FS_FAULT_NO_SPACE, false);
}

Test(lsm_faults, resumes_after_transient_full_disk)
{
    run_all(SIM_FS_FAULT_NO_SPACE, true);
}

Test(lsm_faults, recovers_from_descriptor_exhaustion_at_every_call)
{
    run_all(SIM_FS_FAULT_NO_DESCRIPTORS, false);
}

Test(lsm_faults, resumes_after_transient_descriptor_exhaustion)
{
    run_all(SIM_FS_FAULT_NO_DESCRIPTORS, true);
}

/* Running out of file descriptors must not be recorded as a fault by a flush or a read. */
Test(lsm_faults, descriptor_exhaustion_defers_work_without_data_loss)
{
    struct rig rig;
    struct lsm_options options = scenario_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    for (uint64_t entry = 1; entry <= 100; entry++) {
        write_entry(&rig, entry);
        if (entry % 50 == 0) {
            sim_fs_exhaust_descriptors(rig.sim, true);
            lsm_request_flush(rig.db);
            cr_expect_eq(rig_work(&rig, SIZE_MAX), NK_BUSY);
            cr_expect_eq(lsm_last_fault(rig.db)->err, NK_OK);
            sim_fs_exhaust_descriptors(rig.sim, false);
            lsm_resume_work(rig.db);
            rig_flush(&rig);
        }
    }
    rig_reopen(&rig);
    sim_fs_exhaust_descriptors(rig.sim, true);
    cr_expect_str_eq(rig_get(&rig, "key-00"), nk_err_name(NK_BUSY));
    cr_expect_eq(lsm_last_fault(rig.db)->err, NK_OK);
    sim_fs_exhaust_descriptors(rig.sim, false);
    check_contents(&rig, 100);
    rig_deinit(&rig);
}

/* When descriptors run out, a read closes another table's file and reuses its descriptor. */
Test(lsm_faults, read_evicts_open_table_to_free_descriptor)
{
    struct rig rig;
    struct lsm_options options = scenario_options();
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    rig_put(&rig, 1, "a", "1");
    rig_flush(&rig);
    sim_fs_fail_at(rig.sim, 0, NK_BUSY);
    rig_reopen(&rig);
    rig_put(&rig, 2, "b", "2");

    /* This flush leaves its table open. */
    rig_flush(&rig);
    sim_fs_fail_at(rig.sim, 1, NK_BUSY);
    cr_expect_str_eq(rig_get(&rig, "a"), "1");
    rig_deinit(&rig);
}

/* A process has one manifest per shard, and may have fewer file descriptors than shards. */
Test(lsm_faults, manifest_is_not_held_open)
{
    struct rig rig;
    struct lsm_options options = scenario_options();
    options.open_files_max = 1;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    for (uint64_t entry = 1; entry <= 100; entry++) {
        write_entry(&rig, entry);
        if (entry % 10 == 0) {
            rig_flush(&rig);
            cr_expect_leq(sim_fs_open_files(rig.sim), 1);
        }
    }
    rig_deinit(&rig);
}

Test(lsm_faults, recovers_from_power_loss_at_every_call)
{
    run_all(SIM_FS_FAULT_POWER_CUT, false);
}

/* ---- Durability of the recovered state ---- */

static uint64_t applied_of(struct rig *rig)
{
    struct lsm_sequence applied;
    struct nk_bytes state;
    lsm_applied(rig->db, &applied, &state);
    return applied.index;
}

/* Writes twenty entries, fails the nth call of the second flush, and kills the process. That flush
 * writes a new manifest if `fresh` is set, and appends to the existing one otherwise. Returns
 * whether the fault was triggered. */
static bool interrupt_flush(struct rig *rig, uint64_t n, bool fresh)
{
    for (uint64_t entry = 1; entry <= 20; entry++) {
        write_entry(rig, entry);
        if (entry == 10) {
            rig_flush(rig);
        }
        if (entry == 10 && fresh) {
            rig_reopen(rig);
        }
    }
    uint64_t faults = sim_fs_io_faults(rig->sim);
    sim_fs_fail_at(rig->sim, n, NK_IO);
    lsm_request_flush(rig->db);
    (void)rig_work(rig, SIZE_MAX);
    rig_close(rig);
    sim_fs_kill(rig->sim);
    return sim_fs_io_faults(rig->sim) > faults;
}

/* The caller truncates its log up to the position that an open reports, so a later power loss must
 * not roll that position back. The open must also succeed on a full disk. */
Test(lsm_faults, recovered_position_survives_power_loss)
{
    /* The number of failed flushes whose result was recovered anyway, indexed by `fresh`. */
    size_t found[2] = {0};
    for (uint64_t seed = 1; seed <= 32; seed++) {
        bool fresh = seed % 2 == 0;
        bool failed = true;
        for (uint64_t n = 1; failed; n++) {
            struct rig rig;
            struct nk_prng prng;
            struct lsm_options options = scenario_options();
            nk_prng_init(&prng, seed);
            rig_init(&rig, seed, &options);
            rig_must_open(&rig);
            failed = interrupt_flush(&rig, n, fresh);
            sim_fs_limit_space(rig.sim, sim_fs_used_bytes(rig.sim));
            rig_must_open(&rig);
            sim_fs_limit_space(rig.sim, UINT64_MAX);
            uint64_t applied = applied_of(&rig);
            cr_assert(applied == 20 || (applied == 10 && failed));
            found[fresh] += applied == 20 && failed;
            rig_close(&rig);
            sim_fs_crash(rig.sim, &prng);
            rig_must_open(&rig);
            cr_assert_geq(applied_of(&rig), applied, "seed %u call %u", (unsigned)seed,
                          (unsigned)n);
            check_contents(&rig, applied_of(&rig));
            rig_deinit(&rig);
        }
    }
    cr_expect_gt(found[false], 0);
    cr_expect_gt(found[true], 0);
}
