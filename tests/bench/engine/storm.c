/* The storm workload. After the store has been filled and compacted, a reader first runs alone (the
 * quiet phase) and then alongside a continuous writer (the storm). Both share the event loop like
 * the requests of a shardhost, and disk reads use the read lane. Latency is measured from the end
 * of the client's previous operation, so it includes any time spent throttled. */

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "tests/bench/engine/bounds.h"
#include "tests/bench/engine/data.h"
#include "services/ctl/loadgen/latency.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/engine/store.h"

#define STALL_MS_MAX   100

/* The default level-0 stop threshold. */
#define L0_MAX         12
#define READ_RATIO_MAX 4

/* The warm-up and the quiet phase each last 1/QUIET_DIVISOR of the storm's duration. */
#define QUIET_DIVISOR  20
#define INTERVALS      60
#define IDLE_US        100000
#define NS_PER_US      UINT64_C(1000)

/* The measurements of one period. */
struct span {
    uint64_t puts;
    uint64_t gets;
    struct latency put_latency;
    struct latency get_latency;
    size_t l0_max;

    /* The longest time for which puts were continuously throttled. */
    uint64_t throttled_max_ns;

    /* The longest event loop iteration, including any time spent waiting for a CPU. */
    uint64_t iteration_max_ns;
};

/* A summary of one interval of the storm. */
struct interval {
    double puts_per_s;
    double gets_per_s;
    double put_max_us;
    double get_p99_us;
    size_t l0_max;
};

struct storm {
    const struct bounds_options *options;
    struct store store;
    struct nk_prng prng;
    uint64_t key_count;

    bool writing;
    uint64_t put_wanted_ns;

    /* The time at which a throttled put is retried. */
    uint64_t put_due_ns;

    /* The time since which puts have been throttled, or 0 if the last attempt succeeded. */
    uint64_t throttled_since_ns;
    struct store_get get;
    bool getting;
    uint64_t get_wanted_ns;
    struct span *span;
    struct interval intervals[INTERVALS];
};

struct totals {
    uint64_t flushed;
    uint64_t compacted;

    /* The number of bytes that the process has written to disk. */
    uint64_t written;
};

static struct totals read_totals(struct storm *storm)
{
    struct lsm_stats *stats = lsm_engine_stats(storm->store.engine);
    return (struct totals){nk_counter_get(&stats->flushed_bytes),
                           nk_counter_get(&stats->compacted_bytes), process_written_bytes()};
}

/* ---- Clients ---- */

static bool may_put(struct storm *storm)
{
    uint64_t now_ns = process_now_ns();
    if (storm->put_due_ns > now_ns) {
        return false;
    }
    bool allowed = store_may_put(&storm->store, 0);
    if (!allowed) {
        storm->put_due_ns = now_ns + STORE_RETRY_US * NS_PER_US;
        storm->throttled_since_ns =
            storm->throttled_since_ns != 0 ? storm->throttled_since_ns : now_ns;
    } else if (storm->throttled_since_ns != 0) {
        uint64_t throttled_ns = now_ns - storm->throttled_since_ns;
        storm->span->throttled_max_ns = nk_max_u64(storm->span->throttled_max_ns, throttled_ns);
        storm->throttled_since_ns = 0;
    }
    return allowed;
}

static bool write_one(struct storm *storm)
{
    if (!storm->writing || !may_put(storm)) {
        return false;
    }
    store_put(&storm->store, 0, nk_prng_below(&storm->prng, storm->key_count), &storm->prng);
    uint64_t now_ns = process_now_ns();
    storm->span->puts++;
    latency_add(&storm->span->put_latency, now_ns - storm->put_wanted_ns);
    storm->put_wanted_ns = now_ns;
    return true;
}

static bool end_get(struct storm *storm)
{
    if (!storm->get.done) {
        return false;
    }
    if (storm->get.err != NK_OK) {
        bench_fail("INCORRECT READ: missing key, id %llu", (unsigned long long)storm->get.id);
    }
    uint64_t now_ns = process_now_ns();
    storm->getting = false;
    storm->span->gets++;
    latency_add(&storm->span->get_latency, now_ns - storm->get_wanted_ns);
    storm->get_wanted_ns = now_ns;
    return true;
}

static bool read_one(struct storm *storm)
{
    if (storm->getting) {
        return end_get(storm);
    }
    storm->getting = true;
    store_get(&storm->store, 0, nk_prng_below(&storm->prng, storm->key_count), &storm->get);
    return end_get(storm);
}

/* ---- Event loop ---- */

static void run_until(struct storm *storm, uint64_t end_ns)
{
    struct lsm_shape shape;
    lsm_get_shape(storm->store.databases[0], &shape);
    storm->store.l0_max = shape.levels[0].table_count;
    for (uint64_t now_ns = process_now_ns(); now_ns < end_ns;) {
        store_poll(&storm->store);
        uint64_t polled_ns = process_now_ns();
        storm->span->iteration_max_ns =
            nk_max_u64(storm->span->iteration_max_ns, polled_ns - now_ns);
        bool any = write_one(storm);
        any |= read_one(storm);
        now_ns = process_now_ns();
        if (!any) {
            uint64_t due_ns = storm->writing ? storm->put_due_ns : now_ns + IDLE_US * NS_PER_US;
            if (due_ns > now_ns) {
                engine_env_sleep(&storm->store.env, (due_ns - now_ns) / NS_PER_US + 1);
            }
            now_ns = process_now_ns();
        }
    }
    storm->span->l0_max = storm->store.l0_max;
}

static void run_for(struct storm *storm, double seconds, struct span *span)
{
    memset(span, 0, sizeof *span);
    storm->span = span;
    run_until(storm, process_now_ns() + (uint64_t)(seconds * 1e9));
}

static void merge_span(struct span *total, const struct span *span)
{
    total->puts += span->puts;
    total->gets += span->gets;
    latency_merge(&total->put_latency, &span->put_latency);
    latency_merge(&total->get_latency, &span->get_latency);
    total->l0_max = nk_max_size(total->l0_max, span->l0_max);
    total->throttled_max_ns = nk_max_u64(total->throttled_max_ns, span->throttled_max_ns);
    total->iteration_max_ns = nk_max_u64(total->iteration_max_ns, span->iteration_max_ns);
}

static void fill_store(struct storm *storm)
{
    for (uint64_t i = 0; i < storm->key_count;) {
        store_poll(&storm->store);
        if (store_may_put(&storm->store, 0)) {
            store_put(&storm->store, 0, data_shuffled(i), &storm->prng);
            i++;
        } else {
            engine_env_sleep(&storm->store.env, STORE_RETRY_US);
        }
    }
    store_settle(&storm->store);
}

/* Runs the storm phase and accumulates its measurements in *total. */
static void run_storm(struct storm *storm, struct span *total)
{
    /* This variable is static because it is too large for the stack. */
    static struct span span;
    memset(total, 0, sizeof *total);
    storm->writing = true;
    storm->put_wanted_ns = process_now_ns();
    double seconds = storm->options->seconds / INTERVALS;
    for (size_t i = 0; i < INTERVALS; i++) {
        run_for(storm, seconds, &span);
        merge_span(total, &span);
        storm->intervals[i] = (struct interval){
            .puts_per_s = (double)span.puts / seconds,
            .gets_per_s = (double)span.gets / seconds,
            .put_max_us = (double)span.put_latency.max_ns / 1e3,
            .get_p99_us = latency_us(&span.get_latency, 0.99),
            .l0_max = span.l0_max,
        };
    }

    /* Count the wait of a put that is still throttled at the end. */
    if (storm->throttled_since_ns != 0) {
        uint64_t waited_ns = process_now_ns() - storm->put_wanted_ns;
        total->put_latency.max_ns = nk_max_u64(total->put_latency.max_ns, waited_ns);
    }
    storm->writing = false;
}

/* ---- Reporting ---- */

static void print_latency(const char *name, const struct latency *latency)
{
    (void)printf("\"%s_p50_us\":%.2f,\"%s_p99_us\":%.2f,\"%s_p999_us\":%.2f,\"%s_max_us\":%.1f,",
                 name, latency_us(latency, 0.5), name, latency_us(latency, 0.99), name,
                 latency_us(latency, 0.999), name, (double)latency->max_ns / 1e3);
}

static void print_intervals(const struct storm *storm)
{
    (void)printf("\"interval_s\":%.3f,\"intervals\":[", storm->options->seconds / INTERVALS);
    for (size_t i = 0; i < INTERVALS; i++) {
        const struct interval *interval = &storm->intervals[i];
        (void)printf("%s{\"puts_per_s\":%.0f,\"gets_per_s\":%.0f,\"l0_max\":%zu,"
                     "\"put_max_us\":%.0f,\"get_p99_us\":%.1f}",
                     i > 0 ? "," : "", interval->puts_per_s, interval->gets_per_s, interval->l0_max,
                     interval->put_max_us, interval->get_p99_us);
    }
    (void)printf("],");
}

static bool print_report(struct storm *storm, const struct span *quiet, const struct span *total,
                         struct totals before, struct totals after)
{
    struct lsm_shape shape;
    lsm_get_shape(storm->store.databases[0], &shape);
    double user_bytes = (double)nk_max_u64(total->puts, 1) * DATA_PAIR_BYTES;
    double live_bytes = (double)storm->key_count * DATA_PAIR_BYTES;
    double quiet_us = latency_us(&quiet->get_latency, 0.99);
    double storm_us = latency_us(&total->get_latency, 0.99);
    double stall_ms = (double)total->put_latency.max_ns / 1e6;
    double ratio = quiet_us > 0 ? storm_us / quiet_us : 0;
    bool exceeded = store_exceeds_bound("storm", "longest stall in ms", stall_ms, STALL_MS_MAX);
    exceeded |= store_exceeds_bound("storm", "tables in level 0", (double)total->l0_max, L0_MAX);
    exceeded |=
        store_exceeds_bound("storm", "read p99 relative to the quiet phase", ratio, READ_RATIO_MAX);
    (void)printf("{\"workload\":\"storm\",");
    print_latency("put", &total->put_latency);
    print_latency("quiet_get", &quiet->get_latency);
    print_latency("get", &total->get_latency);
    (void)printf("\"keys\":%llu,\"seconds\":%.1f,\"puts\":%llu,\"puts_per_s\":%.0f,"
                 "\"gets_per_s\":%.0f,\"quiet_gets_per_s\":%.0f,\"stall_ms\":%.2f,"
                 "\"throttled_max_ms\":%.2f,\"iteration_max_ms\":%.2f,\"l0_max\":%zu,"
                 "\"get_p99_to_quiet\":%.2f,",
                 (unsigned long long)storm->key_count, storm->options->seconds,
                 (unsigned long long)total->puts, (double)total->puts / storm->options->seconds,
                 (double)total->gets / storm->options->seconds,
                 (double)quiet->gets * QUIET_DIVISOR / storm->options->seconds, stall_ms,
                 (double)total->throttled_max_ns / 1e6, (double)total->iteration_max_ns / 1e6,
                 total->l0_max, ratio);
    print_intervals(storm);
    (void)printf(
        "\"tables_written_per_user_byte\":%.3f,\"written_per_user_byte\":%.3f,"
        "\"table_mb\":%.1f,\"table_bytes_per_live_byte\":%.3f,\"debt_mb\":%.1f,"
        "\"peak_memory_mb\":%.1f,\"within_bounds\":%s}\n",
        (double)(after.flushed - before.flushed + after.compacted - before.compacted) / user_bytes,
        (double)(after.written - before.written) / user_bytes, (double)shape.table_bytes / 1e6,
        (double)shape.table_bytes / live_bytes, (double)shape.debt_bytes / 1e6,
        (double)process_peak_bytes() / 1e6, exceeded ? "false" : "true");
    return !exceeded;
}

bool bounds_storm(const struct bounds_options *options)
{
    static struct storm storm;
    static struct span quiet;
    static struct span total;
    storm.options = options;
    nk_prng_init(&storm.prng, options->seed);
    storm.key_count = nk_max_u64(options->mib * NK_MIB / DATA_PAIR_BYTES, 1);
    data_init(storm.key_count, options->seed);
    const struct store_options store = {
        .directory = options->directory,
        .databases = 1,
        .memtable_bytes = options->write_buffer_bytes / 4,
        .write_buffer_bytes = options->write_buffer_bytes,
        .cache_bytes = options->cache_bytes,
    };
    store_init(&storm.store, &store);
    store_open(&storm.store);
    fill_store(&storm);
    storm.get_wanted_ns = process_now_ns();

    /* Warm up the cache. */
    run_for(&storm, options->seconds / QUIET_DIVISOR, &quiet);
    run_for(&storm, options->seconds / QUIET_DIVISOR, &quiet);
    struct totals before = read_totals(&storm);
    run_storm(&storm, &total);
    struct totals after = read_totals(&storm);
    bool passed = print_report(&storm, &quiet, &total, before, after);
    while (storm.getting && !storm.get.done) {
        store_poll(&storm.store);
        engine_env_sleep(&storm.store.env, STORE_RETRY_US);
    }
    nk_buf_deinit(&storm.get.value);
    store_deinit(&storm.store);
    data_deinit();
    return passed;
}
