/* The instances workload. It measures memory as the increase in VmHWM over the resident size before
 * the engine was opened. Gets are mixed with the puts so that the block cache fills up too. */

#include <malloc.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "tests/bench/engine/bounds.h"
#include "tests/bench/engine/data.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/engine/store.h"

#define EMPTY_BYTES_MAX      (8 * NK_KIB)

/* Peak memory usage may exceed the budget by 25%. */
#define BUDGET_SLACK_DIVISOR 4

/* The number of puts per event loop iteration. */
#define BURST                16
#define CHECK_EVERY          4096

/* The overheads that services/shardhost/engine/lsm/README.md lists in addition to the write buffer
 * and the block cache. */
#define JOB_BYTES            (4 * NK_MIB)
#define TABLE_BYTES          512
#define DATABASE_BYTES       (2 * NK_KIB)

struct instances {
    const struct bounds_options *options;
    struct store store;
    struct nk_prng prng;
    uint64_t key_count;

    /* One flag per key, set once the key has been written. */
    uint8_t *written;
    uint64_t puts;

    /* The number of puts that were deferred by throttling. */
    uint64_t throttled;
    uint64_t base_bytes;
    double empty_heap_bytes;
    double empty_resident_bytes;
    int64_t memtable_peak;
    int64_t cache_peak;
    size_t table_peak;
};

static void measure_empty(struct instances *instances)
{
    double count = (double)instances->options->databases;
    struct mallinfo2 before = mallinfo2();
    uint64_t resident = process_memory_bytes();
    store_open(&instances->store);
    store_poll(&instances->store);
    struct mallinfo2 after = mallinfo2();
    instances->empty_heap_bytes =
        (double)(after.uordblks + after.hblkhd - before.uordblks - before.hblkhd) / count;
    instances->empty_resident_bytes = (double)(process_memory_bytes() - resident) / count;
}

static void record_memory_peaks(struct instances *instances)
{
    struct lsm_stats *stats = lsm_engine_stats(instances->store.engine);
    int64_t memtables = nk_gauge_get(&stats->memtable_bytes);
    int64_t cache = nk_gauge_get(&stats->cache_bytes);
    instances->memtable_peak =
        memtables > instances->memtable_peak ? memtables : instances->memtable_peak;
    instances->cache_peak = cache > instances->cache_peak ? cache : instances->cache_peak;
}

static void record_table_peak(struct instances *instances)
{
    size_t tables = 0;
    for (size_t i = 0; i < instances->options->databases; i++) {
        struct lsm_shape shape;
        lsm_get_shape(instances->store.databases[i], &shape);
        tables += shape.table_count;
    }
    instances->table_peak = nk_max_size(instances->table_peak, tables);
}

static void read_one(struct instances *instances, struct store_get *get)
{
    if (get->store != NULL && !get->done) {
        /* The previous get is still in progress. */
        return;
    }
    if (get->done && get->err != NK_OK) {
        bench_fail("INCORRECT READ: missing key, id %llu", (unsigned long long)get->id);
    }
    uint64_t id = nk_prng_below(&instances->prng, instances->key_count);
    if (instances->written[id] != 0) {
        store_get(&instances->store, (size_t)(id % instances->options->databases), id, get);
    }
}

/* Attempts BURST puts to random databases. Returns false if all of them were throttled. */
static bool write_some(struct instances *instances)
{
    bool any = false;
    for (size_t i = 0; i < BURST; i++) {
        uint64_t id = nk_prng_below(&instances->prng, instances->key_count);
        size_t database = (size_t)(id % instances->options->databases);
        if (!store_may_put(&instances->store, database)) {
            instances->throttled++;
            continue;
        }
        store_put(&instances->store, database, id, &instances->prng);
        instances->written[id] = 1;
        instances->puts++;
        any = true;
        record_memory_peaks(instances);
    }
    return any;
}

static void write_all(struct instances *instances)
{
    uint64_t wanted = instances->options->mib * NK_MIB / DATA_PAIR_BYTES;
    struct store_get get = {0};
    for (uint64_t iteration = 0; instances->puts < wanted; iteration++) {
        store_poll(&instances->store);
        if (!write_some(instances)) {
            engine_env_sleep(&instances->store.env, STORE_RETRY_US);
        }
        read_one(instances, &get);
        if (iteration % CHECK_EVERY == 0) {
            record_table_peak(instances);
        }
    }
    record_table_peak(instances);
    while (get.store != NULL && !get.done) {
        store_poll(&instances->store);
        engine_env_sleep(&instances->store.env, STORE_RETRY_US);
    }
    nk_buf_deinit(&get.value);
}

static bool print_report(struct instances *instances, double seconds)
{
    const struct bounds_options *options = instances->options;
    struct lsm_stats *stats = lsm_engine_stats(instances->store.engine);
    uint64_t jobs = instances->store.env.worker.background_threads;
    uint64_t budget = options->write_buffer_bytes + options->cache_bytes + jobs * JOB_BYTES +
                      instances->table_peak * TABLE_BYTES + options->databases * DATABASE_BYTES;
    uint64_t peak = process_peak_bytes() - instances->base_bytes;
    double limit = (double)(budget + budget / BUDGET_SLACK_DIVISOR) / 1e6;
    bool exceeded = store_exceeds_bound("instances", "heap of an empty database",
                                        instances->empty_heap_bytes, (double)EMPTY_BYTES_MAX);
    exceeded |= store_exceeds_bound("instances", "resident memory of an empty database",
                                    instances->empty_resident_bytes, (double)EMPTY_BYTES_MAX);
    exceeded |= store_exceeds_bound("instances", "peak memory in MB", (double)peak / 1e6, limit);
    (void)printf("{\"workload\":\"instances\",\"databases\":%zu,\"empty_heap_bytes\":%.0f,"
                 "\"empty_resident_bytes\":%.0f,\"seconds\":%.1f,\"puts\":%llu,\"put_mb\":%.1f,"
                 "\"throttled\":%llu,",
                 options->databases, instances->empty_heap_bytes, instances->empty_resident_bytes,
                 seconds, (unsigned long long)instances->puts,
                 (double)(instances->puts * DATA_PAIR_BYTES) / 1e6,
                 (unsigned long long)instances->throttled);
    (void)printf("\"write_buffer_mb\":%.1f,\"cache_mb\":%.1f,\"budget_mb\":%.1f,\"limit_mb\":%.1f,"
                 "\"peak_mb\":%.1f,\"before_mb\":%.1f,\"memtables_peak_mb\":%.1f,"
                 "\"cache_peak_mb\":%.1f,\"tables_peak\":%zu,\"flushes\":%llu,"
                 "\"compactions\":%llu,\"l0_max\":%zu,\"within_bounds\":%s}\n",
                 (double)options->write_buffer_bytes / 1e6, (double)options->cache_bytes / 1e6,
                 (double)budget / 1e6, limit, (double)peak / 1e6,
                 (double)instances->base_bytes / 1e6, (double)instances->memtable_peak / 1e6,
                 (double)instances->cache_peak / 1e6, instances->table_peak,
                 (unsigned long long)nk_counter_get(&stats->flushes),
                 (unsigned long long)nk_counter_get(&stats->compactions), instances->store.l0_max,
                 exceeded ? "false" : "true");
    return !exceeded;
}

bool bounds_instances(const struct bounds_options *options)
{
    static struct instances instances;
    instances.options = options;
    nk_prng_init(&instances.prng, options->seed);
    instances.key_count =
        nk_max_u64(options->mib * NK_MIB / DATA_PAIR_BYTES / 2, options->databases);
    data_init(instances.key_count, options->seed);
    instances.written = nk_alloc(instances.key_count);

    /* Touch the array so that it is part of the baseline memory usage. */
    memset(instances.written, 0, instances.key_count);
    const struct store_options store = {
        .directory = options->directory,
        .databases = options->databases,
        .memtable_bytes = options->write_buffer_bytes / 4,
        .write_buffer_bytes = options->write_buffer_bytes,
        .cache_bytes = options->cache_bytes,
    };
    store_init(&instances.store, &store);
    instances.base_bytes = process_memory_bytes();
    measure_empty(&instances);
    uint64_t start_ns = process_now_ns();
    write_all(&instances);
    bool passed = print_report(&instances, (double)(process_now_ns() - start_ns) / 1e9);
    store_deinit(&instances.store);
    nk_free(instances.written);
    data_deinit();
    return passed;
}
