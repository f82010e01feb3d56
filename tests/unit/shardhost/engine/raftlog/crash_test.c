/* Compares the log with a model while injecting power failures and I/O errors at every point. */

#include <criterion/criterion.h>

#include "model.h"

TestSuite(raftlog_crash, .timeout = 400);

static const struct raftlog_options small = {.segment_bytes = 6 * 512, .recycled_max = 2};

/* Creates a file system in which the log's parent directory exists and is durable. */
static struct sim_fs *new_sim(uint64_t seed)
{
    struct sim_fs *sim = sim_fs_new(seed);
    struct nk_fs fs = sim_fs_handle(sim);
    cr_assert_eq(nk_fs_mkdir(&fs, "data"), NK_OK);
    cr_assert_eq(nk_fs_sync_dir(&fs, ""), NK_OK);
    return sim;
}

static void expect_few_spares(const struct sim_fs *sim, const struct raftlog_options *options)
{
    struct nk_buf names = {0};
    sim_fs_list(sim, "data/raft", &names);
    nk_buf_append_u8(&names, 0);
    size_t spares = 0;
    for (const char *at = strchr((const char *)names.data, '.'); at != NULL;
         at = strchr(at + 1, '.')) {
        spares += strncmp(at, ".old", 4) == 0 || strncmp(at, ".new", 4) == 0 ? 1 : 0;
    }
    cr_assert_leq(spares, options->recycled_max);
    nk_buf_deinit(&names);
}

/* Runs up to `steps` random operations, stopping at the first permanent error. Writes that fail
 * because of exhausted resources are retried. */
static enum nk_err run_steps(struct model *model, size_t steps)
{
    for (size_t i = 0; i < steps; i++) {
        enum nk_err err = model_step(model);
        while (nk_err_is_shortage(err)) {
            err = model_write(model);
        }
        if (err != NK_OK) {
            return err;
        }
    }
    return NK_OK;
}

static void schedule_fault(struct sim_fs *sim, struct nk_prng *prng, uint64_t operations_max)
{
    uint64_t operation = nk_prng_between(prng, 1, operations_max);
    switch (nk_prng_below(prng, 4)) {
    case 0:
        sim_fs_fail_at(sim, operation, NK_IO);
        break;
    case 1:
        sim_fs_fail_at(sim, operation, NK_NO_SPACE);
        break;
    default:
        sim_fs_cut_power_after(sim, operation);
        break;
    }
}

static void crash_process(struct sim_fs *sim, struct nk_prng *prng)
{
    if (nk_prng_chance(prng, 700000)) {
        sim_fs_crash(sim, prng);
    } else {
        sim_fs_kill(sim);
    }
}

/* Repeatedly opens and uses one log, ending each run with a fault at a random point. */
static void run_crash_cycles(uint64_t seed, const struct raftlog_options *options, size_t run_count,
                             size_t payload_bytes_max)
{
    static struct model model;
    model_init(&model, seed, options);
    model.payload_bytes_max = payload_bytes_max;
    struct nk_prng prng;
    nk_prng_init(&prng, seed + 1);
    struct sim_fs *sim = new_sim(seed);
    for (size_t run = 0; run < run_count; run++) {
        schedule_fault(sim, &prng, nk_prng_chance(&prng, 300000) ? 20 : 150);
        if (model_open(&model, sim) == NK_OK) {
            (void)run_steps(&model, 300);
        }
        model_close(&model);
        crash_process(sim, &prng);
        if (nk_prng_chance(&prng, 500000)) {
            cr_assert_eq(model_open(&model, sim), NK_OK, "seed %zu run %zu", (size_t)seed, run);
            expect_few_spares(sim, options);
            model_close(&model);
        }
    }
    cr_assert_eq(model_open(&model, sim), NK_OK, "seed %zu", (size_t)seed);
    model_close(&model);
    sim_fs_free(&sim);
}

Test(raftlog_crash, survives_crashes_with_small_segments)
{
    for (uint64_t seed = 0; seed < 150; seed++) {
        run_crash_cycles(seed, &small, 40, 3000);
    }
}

Test(raftlog_crash, survives_crashes_with_single_record_segments)
{
    static const struct raftlog_options tiny = {.segment_bytes = 2 * 512, .recycled_max = 1};
    for (uint64_t seed = 1000; seed < 1080; seed++) {
        run_crash_cycles(seed, &tiny, 30, 3000);
    }
}

Test(raftlog_crash, survives_crashes_with_large_segments)
{
    static const struct raftlog_options large = {.segment_bytes = 1 << 20, .recycled_max = 0};
    for (uint64_t seed = 2000; seed < 2060; seed++) {
        run_crash_cycles(seed, &large, 40, 3000);
    }
}

Test(raftlog_crash, survives_crashes_with_multi_batch_commits)
{
    static const struct raftlog_options large = {.segment_bytes = 64 << 20, .recycled_max = 1};
    for (uint64_t seed = 3000; seed < 3015; seed++) {
        run_crash_cycles(seed, &large, 10, 1500000);
    }
}

/* On a full disk, retained segments are dropped before the group commit is durable. */
Test(raftlog_crash, survives_crashes_on_full_disk_with_retained_segments)
{
    static struct model model;
    for (uint64_t seed = 0; seed < 150; seed++) {
        model_init(&model, seed, &small);
        model.retained_max = 20000;
        struct nk_prng prng;
        nk_prng_init(&prng, seed + 1);
        struct sim_fs *sim = new_sim(seed);
        for (size_t run = 0; run < 20; run++) {
            sim_fs_cut_power_after(sim, nk_prng_between(&prng, 1, 300));
            enum nk_err err = model_open(&model, sim);
            while (err == NK_OK) {
                bool full = nk_prng_chance(&prng, 300000);
                sim_fs_limit_space(sim, full ? sim_fs_used_bytes(sim) : UINT64_MAX);
                err = model_step(&model);
                if (nk_err_is_shortage(err)) {
                    sim_fs_limit_space(sim, UINT64_MAX);
                    err = model_write(&model);
                }
            }
            sim_fs_limit_space(sim, UINT64_MAX);
            model_close(&model);
            crash_process(sim, &prng);
        }
        cr_assert_eq(model_open(&model, sim), NK_OK, "seed %zu", (size_t)seed);
        model_close(&model);
        sim_fs_free(&sim);
    }
}

/* Repeats the same workload, cutting the power after each file system operation in turn. */
Test(raftlog_crash, survives_power_loss_at_every_operation)
{
    static struct model model;
    for (uint64_t seed = 0; seed < 25; seed++) {
        for (uint64_t operation = 0;; operation++) {
            struct nk_prng prng;
            nk_prng_init(&prng, seed * 100003 + operation);
            struct sim_fs *sim = new_sim(seed);
            model_init(&model, seed, &small);
            sim_fs_cut_power_after(sim, operation);
            bool completed = model_open(&model, sim) == NK_OK && run_steps(&model, 150) == NK_OK;
            model_close(&model);
            sim_fs_crash(sim, &prng);
            cr_assert_eq(model_open(&model, sim), NK_OK);
            cr_assert_eq(run_steps(&model, 50), NK_OK);
            model_close(&model);
            sim_fs_crash(sim, &prng);
            cr_assert_eq(model_open(&model, sim), NK_OK);
            model_close(&model);
            sim_fs_free(&sim);
            if (completed) {
                break;
            }
        }
    }
}

/* Kills the process after each file system operation in turn. The records that the next process
 * recovers must survive a subsequent power failure. */
Test(raftlog_crash, survives_kill_at_every_operation)
{
    static struct model model;
    for (uint64_t seed = 0; seed < 15; seed++) {
        for (uint64_t operation = 0;; operation++) {
            struct nk_prng prng;
            nk_prng_init(&prng, seed * 100003 + operation);
            struct sim_fs *sim = new_sim(seed);
            model_init(&model, seed, &small);
            sim_fs_cut_power_after(sim, operation);
            bool completed = model_open(&model, sim) == NK_OK && run_steps(&model, 150) == NK_OK;
            model_close(&model);
            sim_fs_kill(sim);
            cr_assert_eq(model_open(&model, sim), NK_OK);
            model_state(&model, 0);
            cr_assert(model_begin(&model));
            cr_assert_eq(model_write(&model), NK_OK);
            model_close(&model);
            sim_fs_crash(sim, &prng);
            cr_assert_eq(model_open(&model, sim), NK_OK);
            model_close(&model);
            sim_fs_free(&sim);
            if (completed) {
                break;
            }
        }
    }
}

/* Fails each file system operation in turn with a transient error, and checks that a retry
 * succeeds. */
static void inject_shortage_at_every_operation(enum nk_err shortage)
{
    static struct model model;
    for (uint64_t seed = 0; seed < 15; seed++) {
        uint64_t operations = UINT64_MAX;
        for (uint64_t n = 1; n <= operations; n++) {
            struct sim_fs *sim = new_sim(seed);
            model_init(&model, seed, &small);
            uint64_t before = sim_fs_operations(sim);
            sim_fs_fail_at(sim, n, shortage);
            enum nk_err err = model_open(&model, sim);
            if (err == shortage) {
                err = model_open(&model, sim);
            }
            cr_assert_eq(err, NK_OK);
            cr_assert_eq(run_steps(&model, 150), NK_OK, "seed %zu n %zu", (size_t)seed, (size_t)n);
            operations = sim_fs_operations(sim) - before;
            model_close(&model);
            sim_fs_kill(sim);
            cr_assert_eq(model_open(&model, sim), NK_OK);
            model_close(&model);
            sim_fs_free(&sim);
        }
    }
}

Test(raftlog_crash, retries_after_no_space_at_every_operation)
{
    inject_shortage_at_every_operation(NK_NO_SPACE);
}

Test(raftlog_crash, retries_after_descriptor_shortage_at_every_operation)
{
    inject_shortage_at_every_operation(NK_BUSY);
}

/* Interrupts recovery with a power failure, one operation later each time, until it succeeds. */
Test(raftlog_crash, survives_power_loss_during_recovery)
{
    static struct model model;
    for (uint64_t seed = 0; seed < 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct sim_fs *sim = new_sim(seed);
        model_init(&model, seed, &small);
        sim_fs_cut_power_after(sim, nk_prng_between(&prng, 10, 60));
        if (model_open(&model, sim) == NK_OK) {
            (void)run_steps(&model, 300);
        }
        model_close(&model);
        sim_fs_crash(sim, &prng);
        for (uint64_t operation = 0;; operation++) {
            sim_fs_cut_power_after(sim, operation);
            if (model_open(&model, sim) == NK_OK) {
                break;
            }
            sim_fs_crash(sim, &prng);
        }
        model_close(&model);
        sim_fs_free(&sim);
    }
}

/* Runs a deterministic workload that writes, releases, recycles and forgets. */
static void run_workload(void *ctx, struct sim_fs *sim)
{
    struct model *model = ctx;
    model_init(model, 5, &small);
    struct nk_fs fs = sim_fs_handle(sim);
    if (nk_fs_mkdir(&fs, "data") != NK_OK || nk_fs_sync_dir(&fs, "") != NK_OK) {
        return;
    }
    if (model_open(model, sim) == NK_OK) {
        for (uint64_t i = 1; i <= 60; i++) {
            model_entry(model, 0, i);
            model_entry(model, 1, i);
            if (i % 7 == 0) {
                model_state(model, 2);
            }
            if (i % 10 == 0) {
                model_release(model, 0, i - 3);
                model_release(model, 1, i);
            }
            if (i == 30) {
                model_forget(model, 1);
                model_entry(model, 1, i);
            }
            enum nk_err err = NK_OK;
            if (i % 2 == 0 && model_begin(model)) {
                err = model_write(model);
            }
            if (nk_err_is_shortage(err)) {
                err = model_write(model);
            }
            if (err != NK_OK) {
                break;
            }
        }
    }
    model_close(model);
}

static void check_recovery(void *ctx, struct sim_fs *sim)
{
    struct model *model = ctx;
    struct nk_fs fs = sim_fs_handle(sim);
    if (!sim_fs_exists(sim, "data")) {
        cr_assert_eq(nk_fs_mkdir(&fs, "data"), NK_OK);
    }
    cr_assert_eq(model_open(model, sim), NK_OK);
    for (uint32_t i = 0; i < MODEL_SHARDS; i++) {
        model_entry(model, i, model->latest.shards[i].last + 1);
        cr_assert(model_begin(model));
        cr_assert_eq(model_write(model), NK_OK);
    }
    model_close(model);
    cr_assert_eq(model_open(model, sim), NK_OK);
    model_close(model);
}

Test(raftlog_crash, recovers_from_failure_of_each_operation)
{
    static struct model model;
    struct sim_fs_scenario scenario = {run_workload, check_recovery, &model};
    for (uint64_t seed = 0; seed < 10; seed++) {
        cr_assert_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_IO, seed), 100);
        cr_assert_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_NO_SPACE, seed), 100);
        cr_assert_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_NO_DESCRIPTORS, seed), 100);
        cr_assert_gt(sim_fs_every_nth_failure(&scenario, SIM_FS_FAULT_POWER_CUT, seed), 100);
    }
}
