/* Tests many databases that share one engine. */

#include <criterion/criterion.h>
#include <criterion/new/assert.h>
#include <malloc.h>
#include <stdio.h>

#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/shardhost/engine/lsm/db.h"
#include "tests/unit/shardhost/engine/lsm/rig.h"

TestSuite(lsm_engine, .timeout = 300);

#define DATABASES 1024

static struct sim_fs *sim;
static struct nk_fs fs;
static struct lsm_engine *engine;
static struct lsm_db *databases[DATABASES];
static uint64_t indexes[DATABASES];

static void open_all(const struct lsm_options *options)
{
    sim = sim_fs_new(1);
    fs = sim_fs_handle(sim);
    lsm_engine_open(&fs, options, &engine);
    for (size_t i = 0; i < DATABASES; i++) {
        char directory[32];
        (void)snprintf(directory, sizeof directory, "lsm/shard-%zu", i);
        cr_assert_eq(lsm_open(engine, directory, &databases[i], NULL), NK_OK);
        indexes[i] = 0;
    }
}

static void close_all(void)
{
    for (size_t i = 0; i < DATABASES; i++) {
        lsm_close(&databases[i]);
    }
    lsm_engine_close(&engine);
    sim_fs_free(&sim);
}

static void write_record(size_t i, struct nk_prng *prng)
{
    char key[24];
    uint8_t value[256];
    (void)snprintf(key, sizeof key, "key-%012u", (unsigned)nk_prng_below(prng, 1000000));
    for (size_t at = 0; at < sizeof value; at++) {
        value[at] = (uint8_t)nk_prng_next(prng);
    }
    struct lsm_record record = {
        .key = nk_bytes_of_string(key),
        .value = nk_bytes_of(value, sizeof value),
        .sequence = {1, ++indexes[i]},
    };
    lsm_engine_admit_write(engine, record.key.size + record.value.size);
    lsm_write(databases[i], &record);
    lsm_commit(databases[i], record.sequence, 0, nk_bytes_of(NULL, 0));
}

#ifndef __SANITIZE_ADDRESS__
Test(lsm_engine, empty_database_uses_little_memory)
{
    struct lsm_options options = rig_options();
    struct mallinfo2 before = mallinfo2();
    open_all(&options);
    struct mallinfo2 after = mallinfo2();
    cr_expect_null(lsm_engine_pick(engine, 0));
    cr_expect_leq((after.uordblks - before.uordblks) / DATABASES, 8 * NK_KIB);
    close_all();
}
#endif

/* Simulates continuous writes with a single worker and a disk that writes 20 MB per second. */
Test(lsm_engine, memtables_stay_within_budget_under_load)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.block_cache_bytes = NK_MIB;
    options.table_bytes = 256 * NK_KIB;
    open_all(&options);
    struct lsm_stats *stats = lsm_engine_stats(engine);
    struct nk_prng prng;
    nk_prng_init(&prng, 3);
    uint64_t now_us = 1000;
    uint64_t end_us = 0;
    uint64_t bytes_seen = 0;
    uint64_t writes = 0;
    int64_t peak = 0;
    struct lsm_db *working = NULL;
    while (now_us < 4 * NK_US_PER_SEC) {
        if (working != NULL && now_us >= end_us) {
            lsm_work_ended(working, now_us);
            working = NULL;
        }
        if (working == NULL && (working = lsm_engine_pick(engine, now_us)) != NULL) {
            bool more;
            cr_assert_eq(lsm_work(working, 64 * NK_KIB, &more), NK_OK);
            uint64_t bytes =
                nk_counter_get(&stats->flushed_bytes) + nk_counter_get(&stats->compacted_bytes);
            end_us = now_us + 1 + (bytes - bytes_seen) / 20;
            bytes_seen = bytes;
        }
        size_t i = (size_t)nk_prng_below(&prng, DATABASES);
        if (!lsm_level0_is_full(databases[i]) &&
            lsm_engine_memory_wait_us(engine, 0, now_us) == 0) {
            write_record(i, &prng);
            writes++;
        }
        now_us += 4;
        int64_t memory = nk_gauge_get(&stats->memtable_bytes);
        peak = memory > peak ? memory : peak;
    }
    cr_expect_gt(writes, 40000);
    cr_expect_gt(nk_counter_get(&stats->flushes), 1000);
    cr_expect_leq(peak, (int64_t)options.write_buffer_total_bytes * 5 / 4);
    if (working != NULL) {
        lsm_work_ended(working, now_us);
    }
    close_all();
}

/* The number of databases that receive writes, and the index of the one that is paused. */
#define WRITTEN 7
#define PAUSED  3

static size_t memory_of(const struct lsm_db *db)
{
    struct lsm_shape shape;
    lsm_get_shape(db, &shape);
    return shape.memtable_bytes;
}

static size_t memory_of_all(void)
{
    size_t bytes = 0;
    for (size_t i = 0; i < WRITTEN; i++) {
        bytes += memory_of(databases[i]);
    }
    return bytes;
}

/* Checks that the database chosen for a flush has the largest memtable among the databases that can
 * be flushed. */
static void check_victim(const struct lsm_db *victim)
{
    size_t smaller = 0;
    cr_assert_neq(victim, databases[PAUSED]);
    for (size_t i = 0; i < WRITTEN; i++) {
        cr_expect(memory_of(databases[i]) <= memory_of(victim) || i == PAUSED);
        smaller += memory_of(databases[i]) < memory_of(victim);
    }
    cr_expect_gt(smaller, 0);
}

/* No memtable ever fills up, so flushes are triggered only by the shared budget. */
Test(lsm_engine, flushes_largest_memtable_when_over_budget)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = 16 * NK_MIB;
    options.write_buffer_total_bytes = 4 * NK_MIB;
    options.l0_slowdown_files = 100;
    open_all(&options);
    lsm_pause_work(databases[PAUSED]);
    struct nk_prng prng;
    nk_prng_init(&prng, 5);
    size_t flushes = 0;
    size_t paused_was_largest = 0;
    struct lsm_shape shape;
    while (flushes < 30) {
        size_t i = (size_t)nk_prng_below(&prng, nk_prng_between(&prng, 1, WRITTEN));
        if (i != PAUSED || memory_of(databases[PAUSED]) < NK_MIB) {
            write_record(i, &prng);
        }
        size_t memory = memory_of_all();
        struct lsm_db *db = lsm_engine_pick(engine, 0);
        if (db == NULL) {
            continue;
        }
        lsm_get_shape(db, &shape);
        if (shape.immutable_count > 0) {
            cr_expect_gt(memory, options.write_buffer_total_bytes / 4 * 3);
            check_victim(db);
            paused_was_largest += memory_of(databases[PAUSED]) > memory_of(db);
            flushes++;
        }
        for (bool more = true; more;) {
            cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
        }
        lsm_work_ended(db, 0);
    }
    cr_expect_gt(paused_was_largest, 0);
    lsm_get_shape(databases[PAUSED], &shape);
    cr_expect_eq(shape.immutable_count, 0);
    close_all();
}

/* A memtable that receives no more writes never fills up, so the periodic sweep must flush it. */
Test(lsm_engine, reclaims_deleted_data_without_new_writes)
{
    struct rig rig;
    struct nk_prng prng;
    struct lsm_options options = rig_options();
    char value[401] = {0};
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    nk_prng_init(&prng, 1);
    uint64_t used_before = 0;
    for (uint64_t i = 0; i < 2000; i++) {
        char key[16];
        for (size_t at = 0; at < sizeof value - 1; at++) {
            value[at] = (char)('0' + nk_prng_below(&prng, 64));
        }
        (void)snprintf(key, sizeof key, "%u", (unsigned)(i % 1000));
        if (i < 1000) {
            rig_put(&rig, i + 1, key, value);
        } else {
            rig_delete(&rig, i + 1, key);
        }
        if (i == 999) {
            rig_flush(&rig);
            used_before = sim_fs_used_bytes(rig.sim);
        }
    }
    for (size_t minute = 0; minute < 6; minute++) {
        rig.now_us += 60 * NK_US_PER_SEC;
        cr_assert_eq(rig_work(&rig, SIZE_MAX), NK_OK);
    }
    cr_expect_gt(used_before, 300000);
    cr_expect_lt(sim_fs_used_bytes(rig.sim), used_before / 10);
    rig_deinit(&rig);
}

#define WORKERS 2

struct worker {
    /* NULL while the worker is idle. */
    struct lsm_db *db;
    uint64_t end_us;
};

/* Completes the worker's slice if its time has elapsed, and starts the next one. The simulated disk
 * writes 10 MB per second. */
static void run_worker(struct worker *worker, uint64_t now_us)
{
    static uint64_t bytes_seen;
    if (worker->db != NULL && now_us >= worker->end_us) {
        lsm_work_ended(worker->db, now_us);
        worker->db = NULL;
    }
    if (worker->db == NULL && (worker->db = lsm_engine_pick(engine, now_us)) != NULL) {
        bool more;
        cr_assert_eq(lsm_work(worker->db, 64 * NK_KIB, &more), NK_OK);
        struct lsm_stats *stats = lsm_engine_stats(engine);
        uint64_t bytes =
            nk_counter_get(&stats->flushed_bytes) + nk_counter_get(&stats->compacted_bytes);
        worker->end_us = now_us + 1 + (bytes - nk_min_u64(bytes_seen, bytes)) / 10;
        bytes_seen = bytes;
    }
}

/* Writes to all databases as fast as throttling allows. Returns the longest time for which level 0
 * stalled any writer. */
static uint64_t write_all(uint32_t worker_count, uint64_t until_us)
{
    struct worker workers[WORKERS] = {0};

    /* Zero means that the database's writer is not stalled. */
    uint64_t waits_since_us[DATABASES] = {0};
    uint64_t longest_us = 0;
    uint64_t now_us = 1000;
    struct nk_prng prng;
    nk_prng_init(&prng, 3);
    for (; now_us < until_us; now_us += 10) {
        for (size_t i = 0; i < worker_count; i++) {
            run_worker(&workers[i], now_us);
        }
        size_t i = (size_t)nk_prng_below(&prng, DATABASES);
        if (lsm_engine_memory_wait_us(engine, 0, now_us) > 0) {
            continue;
        }
        if (!lsm_level0_is_full(databases[i])) {
            write_record(i, &prng);
            waits_since_us[i] = 0;
        } else if (waits_since_us[i] == 0) {
            waits_since_us[i] = now_us;
        }
        if (waits_since_us[i] != 0) {
            longest_us = nk_max_u64(longest_us, now_us - waits_since_us[i]);
        }
    }
    for (size_t i = 0; i < worker_count; i++) {
        if (workers[i].db != NULL) {
            lsm_work_ended(workers[i].db, now_us);
        }
    }
    return longest_us;
}

/* Compactions must not starve even though some database always has a memtable to flush. */
Test(lsm_engine, flushes_do_not_starve_compactions)
{
    for (uint32_t worker_count = 1; worker_count <= WORKERS; worker_count++) {
        struct lsm_options options = rig_options();
        options.memtable_bytes = NK_MIB;
        options.write_buffer_total_bytes = 8 * NK_MIB;
        options.table_bytes = 256 * NK_KIB;
        options.l0_slowdown_files = 4;
        options.l0_stop_files = 6;
        options.max_background_jobs = worker_count;
        open_all(&options);
        cr_expect_leq(write_all(worker_count, 8 * NK_US_PER_SEC / worker_count), NK_US_PER_SEC,
                      "%u workers", worker_count);
        close_all();
    }
}

/* The flushes alone would keep up with five times the write rate that the compactions allow. */
Test(lsm_engine, debt_of_many_databases_levels_off_without_stopping_writes)
{
    const size_t count = 32;
    struct lsm_options options = rig_options();
    options.memtable_bytes = 256 * NK_KIB;
    options.write_buffer_total_bytes = NK_MIB;
    options.table_bytes = NK_MIB;
    options.max_background_jobs = WORKERS;
    options.compression = LSM_COMPRESSION_NONE;
    open_all(&options);
    struct worker workers[WORKERS] = {0};
    struct nk_prng prng;
    nk_prng_init(&prng, 3);
    uint64_t debt_max = 0;
    uint64_t idle_us = 0;
    uint64_t now_us = 1000;
    for (uint64_t written = 0; written < 150000; now_us += 10) {
        for (size_t i = 0; i < WORKERS; i++) {
            run_worker(&workers[i], now_us);
            idle_us += written > 30000 && workers[i].db == NULL ? 10 : 0;
        }
        uint64_t wait_us = lsm_engine_debt_wait_us(engine, now_us);
        cr_assert_lt(wait_us, LSM_WRITE_WAIT_US_MAX);
        if (wait_us == 0 && lsm_engine_memory_wait_us(engine, 0, now_us) == 0) {
            size_t i = (size_t)nk_prng_below(&prng, count);
            cr_assert_not(lsm_level0_is_full(databases[i]));
            write_record(i, &prng);
            written++;
            debt_max = nk_max_u64(debt_max, engine->debt_bytes);
        }
    }

    /* The allowance is five memtables, and each byte is merged fewer than eight times. */
    cr_expect_leq(debt_max, 8 * 5 * options.memtable_bytes, "debt of %llu bytes",
                  (unsigned long long)debt_max);
    cr_expect_leq(idle_us, now_us / 100, "the throttle must keep the workers busy");
    for (size_t i = 0; i < WORKERS; i++) {
        if (workers[i].db != NULL) {
            lsm_work_ended(workers[i].db, now_us);
        }
    }
    close_all();
}

/* Flushes the first `count` databases, and runs all background work. */
static void flush_databases(size_t count)
{
    for (size_t i = 0; i < count; i++) {
        lsm_request_flush(databases[i]);
    }
    for (struct lsm_db *db; (db = lsm_engine_pick(engine, 0)) != NULL; lsm_work_ended(db, 0)) {
        bool more;
        cr_assert_eq(lsm_work(db, SIZE_MAX, &more), NK_OK);
    }
}

Test(lsm_engine, equally_loaded_databases_compact_in_different_rounds)
{
    const size_t count = 16;
    struct lsm_options options = rig_options();
    options.memtable_bytes = NK_MIB;
    options.write_buffer_total_bytes = 16 * NK_MIB;
    options.table_bytes = 16 * NK_MIB;
    open_all(&options);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t round = 1; round <= 8; round++) {
        for (size_t i = 0; i < 20 * count; i++) {
            write_record(i % count, &prng);
        }
        flush_databases(count);
        cr_expect_eq(nk_counter_get(&lsm_engine_stats(engine)->compactions), round * count / 4);
    }
    close_all();
}

Test(lsm_engine, flushes_bound_the_reads_of_a_replay)
{
    struct lsm_options options = rig_options();
    options.memtable_bytes = NK_MIB;
    options.write_buffer_total_bytes = NK_MIB;
    options.table_bytes = 16 * NK_MIB;
    open_all(&options);
    struct lsm_stats *stats = lsm_engine_stats(engine);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    for (size_t i = 0; i < 20000; i++) {
        write_record(i == 0, &prng);
    }
    flush_databases(2);

    /* The second database is so small that its reads can never exceed the budget. */
    uint64_t small_durable = lsm_durable(databases[1]).index;
    uint64_t flushes = nk_counter_get(&stats->flushes);
    for (size_t i = 0; i < 5000; i++) {
        lsm_count_replay_read(databases[i % 2]);
        if (i % 10 < 2) {
            write_record(i % 2, &prng);
        }
        flush_databases(0);
        cr_assert_leq(nk_gauge_get(&stats->replay_read_bytes), (int64_t)(4 * NK_MIB));
    }
    cr_expect_eq(nk_counter_get(&stats->flushes), flushes + 2);
    cr_expect_eq(lsm_durable(databases[1]).index, small_durable);
    close_all();
}

/* Tables with ascending keys never overlap, so they reach the last level without being merged. */
Test(lsm_engine, ascending_keys_do_not_accumulate_small_tables)
{
    struct rig rig;
    struct lsm_options options = rig_options();
    options.table_bytes = 16 * NK_MIB;
    rig_init(&rig, 1, &options);
    rig_must_open(&rig);
    char keys[100][8];
    for (unsigned i = 0; i < NK_COUNT_OF(keys); i++) {
        (void)snprintf(keys[i], sizeof keys[i], "%03u", i);
        rig_put(&rig, i + 1, keys[i], keys[i]);
        rig_flush(&rig);
    }
    rig_reopen(&rig);
    struct lsm_shape shape;
    lsm_get_shape(rig.db, &shape);
    cr_expect_lt(shape.table_count, 20);
    for (size_t i = 0; i < NK_COUNT_OF(keys); i++) {
        cr_expect_str_eq(rig_get(&rig, keys[i]), keys[i]);
    }
    rig_deinit(&rig);
}

/* Fills and releases the engine's next memtable. Returns a value that depends on the heights of its
 * nodes, which determine when it takes another chunk. */
static uint64_t fingerprint_next_memtable(void)
{
    struct lsm_memtable *memtable;
    lsm_engine_new_memtable(engine, &memtable);
    uint64_t fingerprint = 0;
    for (uint64_t index = 1; index <= 10000; index++) {
        const struct lsm_record record = {.key = nk_bytes_of_string("key"), .sequence = {1, index}};
        lsm_memtable_add(memtable, &record);
        fingerprint = 31 * fingerprint + lsm_memtable_bytes(memtable);
    }
    lsm_memtable_release(&memtable);
    return fingerprint;
}

Test(lsm_engine, skip_list_heights_depend_on_the_seed_and_differ_between_memtables)
{
    const uint64_t seeds[] = {100, 100, 200};
    uint64_t first[NK_COUNT_OF(seeds)];
    const struct nk_fs unused_fs = {0};
    for (size_t i = 0; i < NK_COUNT_OF(seeds); i++) {
        const struct lsm_options options = {.memtable_bytes = NK_MIB,
                                            .write_buffer_total_bytes = 16 * NK_MIB,
                                            .random_seed = seeds[i]};
        lsm_engine_open(&unused_fs, &options, &engine);
        first[i] = fingerprint_next_memtable();
        cr_expect_neq(fingerprint_next_memtable(), first[i]);
        lsm_engine_close(&engine);
    }
    cr_expect_eq(first[0], first[1]);
    cr_expect_neq(first[0], first[2]);
}
