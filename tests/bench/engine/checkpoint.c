/* The checkpoint workload. It writes half of the data and then measures how long the store takes to
 * open with a warm and a cold page cache. It then writes the other half and takes checkpoints while
 * a writer runs at a steady rate, comparing the writer's latency during and between checkpoints. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "tests/bench/engine/bounds.h"
#include "tests/bench/engine/data.h"
#include "services/ctl/loadgen/latency.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/engine/store.h"

#define CHECKPOINT_MS_MAX    50
#define OPEN_MS_MAX          200
#define PAUSE_MS_MAX         10
#define ROUNDS               5
#define PUTS_PER_S           UINT64_C(20000)

/* How long the writer runs before and after each checkpoint. */
#define BASELINE_US          (200 * NK_US_PER_MS)

/* Values compress to about half their size, so use twice as many keys as the table size
 * suggests. */
#define KEYS_PER_TABLE_BYTES 2
#define NS_PER_SEC           UINT64_C(1000000000)

struct checkpoint {
    const struct bounds_options *options;
    struct store store;
    struct nk_prng prng;
    uint64_t key_count;

    /* The number of keys written so far. */
    uint64_t filled;

    struct nk_job job;
    struct lsm_checkpoint *in_progress;
    bool done;

    double warm_open_ms[ROUNDS];
    double cold_open_ms[ROUNDS];

    /* The latency of the first get after each open. */
    double warm_get_ms[ROUNDS];
    double cold_get_ms[ROUNDS];
    double take_ms[ROUNDS];
    size_t open_tables;
    uint64_t open_bytes;

    /* The put latency between checkpoints and during checkpoints. */
    struct latency baseline;
    struct latency concurrent;
};

static double max_of(const double values[ROUNDS])
{
    double max = 0;
    for (size_t i = 0; i < ROUNDS; i++) {
        max = values[i] > max ? values[i] : max;
    }
    return max;
}

static double median_of(const double values[ROUNDS])
{
    for (size_t i = 0; i < ROUNDS; i++) {
        size_t below = 0;
        size_t equal = 0;
        for (size_t k = 0; k < ROUNDS; k++) {
            below += values[k] < values[i] ? 1 : 0;
            equal += values[k] == values[i] ? 1 : 0;
        }
        if (below <= ROUNDS / 2 && below + equal > ROUNDS / 2) {
            return values[i];
        }
    }
    return 0;
}

static double ms_since(uint64_t start_ns)
{
    return (double)(process_now_ns() - start_ns) / 1e6;
}

/* Writes keys in random order until the tables reach `table_bytes` after compaction. */
static void fill_store(struct checkpoint *checkpoint, uint64_t table_bytes)
{
    struct store *store = &checkpoint->store;
    struct lsm_shape shape;
    do {
        lsm_get_shape(store->databases[0], &shape);
        uint64_t missing = table_bytes - nk_min_u64(shape.table_bytes, table_bytes);
        uint64_t until = checkpoint->filled + missing / DATA_PAIR_BYTES + 1;
        while (checkpoint->filled < until) {
            store_poll(store);
            if (!store_may_put(store, 0)) {
                engine_env_sleep(&store->env, STORE_RETRY_US);
                continue;
            }
            uint64_t id = data_shuffled(checkpoint->filled++ % checkpoint->key_count);
            store_put(store, 0, id, &checkpoint->prng);
        }
        store_settle(store);
        lsm_get_shape(store->databases[0], &shape);
    } while (shape.table_bytes < table_bytes);
}

/* ---- Opening ---- */

static void open_once(struct checkpoint *checkpoint, bool cold, double *out_open_ms,
                      double *out_get_ms)
{
    struct store *store = &checkpoint->store;
    store_close(store);
    if (cold) {
        char path[1024];
        (void)snprintf(path, sizeof path, "%s/lsm/shard-0", checkpoint->options->directory);
        process_drop_page_cache(path);
    }
    uint64_t start_ns = process_now_ns();
    store_open(store);
    *out_open_ms = ms_since(start_ns);
    start_ns = process_now_ns();
    struct store_get get = {0};
    store_get(store, 0, data_shuffled(nk_prng_below(&checkpoint->prng, checkpoint->filled)), &get);
    while (!get.done) {
        engine_env_sleep(&store->env, STORE_RETRY_US);
        store_poll(store);
    }
    *out_get_ms = ms_since(start_ns);
    if (get.err != NK_OK) {
        bench_fail("INCORRECT READ: missing key, id %llu", (unsigned long long)get.id);
    }
    nk_buf_deinit(&get.value);
}

static void measure_opens(struct checkpoint *checkpoint)
{
    struct lsm_shape shape;
    lsm_get_shape(checkpoint->store.databases[0], &shape);
    checkpoint->open_tables = shape.table_count;
    checkpoint->open_bytes = shape.table_bytes;
    for (size_t i = 0; i < ROUNDS; i++) {
        open_once(checkpoint, false, &checkpoint->warm_open_ms[i], &checkpoint->warm_get_ms[i]);
        open_once(checkpoint, true, &checkpoint->cold_open_ms[i], &checkpoint->cold_get_ms[i]);
    }
}

/* ---- Checkpoints ---- */

static void ignore_file(void *, const char *, uint64_t, uint32_t)
{
}

static void list_run(struct nk_job *job)
{
    struct checkpoint *checkpoint = NK_CONTAINER_OF(job, struct checkpoint, job);
    lsm_checkpoint_list(checkpoint->in_progress, ignore_file, NULL);
}

static void list_done(struct nk_job *job)
{
    NK_CONTAINER_OF(job, struct checkpoint, job)->done = true;
}

/* Writes at a fixed rate until `end_ns` or until the checkpoint is done. Latency is measured from
 * each put's scheduled time to avoid coordinated omission. */
static void write_steadily(struct checkpoint *checkpoint, uint64_t end_ns, struct latency *latency)
{
    struct store *store = &checkpoint->store;
    uint64_t start_ns = process_now_ns();
    uint64_t puts = 0;
    for (uint64_t now_ns = start_ns; now_ns < end_ns && !checkpoint->done;
         now_ns = process_now_ns()) {
        store_poll(store);
        uint64_t due_ns = start_ns + puts * NS_PER_SEC / PUTS_PER_S;
        if (due_ns > now_ns) {
            engine_env_sleep(&store->env, (due_ns - now_ns) / 1000 + 1);
            continue;
        }
        if (!store_may_put(store, 0)) {
            engine_env_sleep(&store->env, STORE_RETRY_US);
            continue;
        }
        uint64_t id = data_shuffled(nk_prng_below(&checkpoint->prng, checkpoint->filled));
        store_put(store, 0, id, &checkpoint->prng);
        puts++;
        latency_add(latency, process_now_ns() - due_ns);
    }
}

static void take_checkpoint(struct checkpoint *checkpoint, size_t round)
{
    struct store *store = &checkpoint->store;
    checkpoint->done = false;
    write_steadily(checkpoint, process_now_ns() + BASELINE_US * 1000, &checkpoint->baseline);
    uint64_t start_ns = process_now_ns();
    checkpoint->in_progress = lsm_checkpoint_begin(store->databases[0]);
    checkpoint->job = (struct nk_job){.run = list_run, .done = list_done};
    enum nk_err err = nk_worker_submit(&store->env.worker, NK_LANE_BACKGROUND, &checkpoint->job);
    store_check(store, 0, err, "checkpoint");
    write_steadily(checkpoint, UINT64_MAX, &checkpoint->concurrent);
    lsm_checkpoint_end(&checkpoint->in_progress);
    checkpoint->take_ms[round] = ms_since(start_ns);
    checkpoint->done = false;
    write_steadily(checkpoint, process_now_ns() + BASELINE_US * 1000, &checkpoint->baseline);
}

/* ---- Reporting ---- */

static bool print_report(const struct checkpoint *checkpoint, const struct lsm_shape *shape)
{
    const char *name = "checkpoint";
    double pause_ms = (double)checkpoint->concurrent.max_ns / 1e6;
    double take_ms = max_of(checkpoint->take_ms);
    double warm_ms = max_of(checkpoint->warm_open_ms);
    double cold_ms = max_of(checkpoint->cold_open_ms);
    bool exceeded = store_exceeds_bound(name, "checkpoint time in ms", take_ms, CHECKPOINT_MS_MAX);
    exceeded |= store_exceeds_bound(name, "write pause in ms", pause_ms, PAUSE_MS_MAX);
    exceeded |= store_exceeds_bound(name, "warm open time in ms", warm_ms, OPEN_MS_MAX);
    exceeded |= store_exceeds_bound(name, "cold open time in ms", cold_ms, OPEN_MS_MAX);
    (void)printf(
        "{\"workload\":\"checkpoint\",\"table_mb\":%.1f,\"tables\":%zu,\"rounds\":%d,"
        "\"checkpoint_ms\":%.2f,\"checkpoint_max_ms\":%.2f,\"concurrent_puts\":%llu,"
        "\"pause_max_ms\":%.3f,\"pause_p99_ms\":%.3f,\"pause_alone_max_ms\":%.3f,"
        "\"pause_alone_p99_ms\":%.3f,",
        (double)shape->table_bytes / 1e6, shape->table_count, ROUNDS,
        median_of(checkpoint->take_ms), take_ms, (unsigned long long)checkpoint->concurrent.count,
        pause_ms, latency_us(&checkpoint->concurrent, 0.99) / 1e3,
        (double)checkpoint->baseline.max_ns / 1e6, latency_us(&checkpoint->baseline, 0.99) / 1e3);
    (void)printf("\"open_table_mb\":%.1f,\"open_tables\":%zu,\"open_warm_ms\":%.2f,"
                 "\"open_warm_max_ms\":%.2f,\"open_cold_ms\":%.2f,\"open_cold_max_ms\":%.2f,"
                 "\"first_get_warm_ms\":%.2f,\"first_get_cold_ms\":%.2f,\"within_bounds\":%s}\n",
                 (double)checkpoint->open_bytes / 1e6, checkpoint->open_tables,
                 median_of(checkpoint->warm_open_ms), warm_ms, median_of(checkpoint->cold_open_ms),
                 cold_ms, median_of(checkpoint->warm_get_ms), median_of(checkpoint->cold_get_ms),
                 exceeded ? "false" : "true");
    return !exceeded;
}

bool bounds_checkpoint(const struct bounds_options *options)
{
    static struct checkpoint checkpoint;
    checkpoint.options = options;
    nk_prng_init(&checkpoint.prng, options->seed);
    checkpoint.key_count = options->mib * NK_MIB * KEYS_PER_TABLE_BYTES / DATA_PAIR_BYTES + 1;
    data_init(checkpoint.key_count, options->seed);
    const struct store_options store = {
        .directory = options->directory,
        .databases = 1,
        .memtable_bytes = options->write_buffer_bytes / 4,
        .write_buffer_bytes = options->write_buffer_bytes,
        .cache_bytes = options->cache_bytes,
    };
    store_init(&checkpoint.store, &store);
    store_open(&checkpoint.store);
    fill_store(&checkpoint, options->mib * NK_MIB / 2);
    measure_opens(&checkpoint);
    fill_store(&checkpoint, options->mib * NK_MIB);
    struct lsm_shape shape;
    lsm_get_shape(checkpoint.store.databases[0], &shape);
    for (size_t i = 0; i < ROUNDS; i++) {
        take_checkpoint(&checkpoint, i);
    }
    bool passed = print_report(&checkpoint, &shape);
    store_deinit(&checkpoint.store);
    data_deinit();
    return passed;
}
