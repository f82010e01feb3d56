/* Implements "norikvctl bench". */

#include <limits.h>
#include <signal.h>
#include <stdio.h>

#include "common/base/limits.h"
#include "common/base/units.h"
#include "common/env_posix/env_posix.h"
#include "proto/binary.h"

#include "services/ctl/client/batcher.h"
#include "services/ctl/client/clock.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/kv.h"
#include "services/ctl/load_driver.h"
#include "services/ctl/loadgen/loadgen.h"

#include "bench_report.h"

#define CLOSED_LOOP_CALLERS 64
#define OPEN_LOOP_CALLERS   1024
#define CONNECTIONS_MAX     64
#define WINDOWS_MAX         100000
#define DURATION_MS_MAX     (7 * 24 * 3600 * NK_MS_PER_SEC)

/* The initial value of --callers and --rate, which shows that the option was not specified. */
#define UNSPECIFIED         UINT32_MAX

/* The prefix of a run ends with 16 hexadecimal digits and a slash. */
#define RUN_ID_BYTES        17

/* An upper bound on the tags and lengths that an operation adds to a batch. */
#define OP_OVERHEAD_BYTES   16

static const char help[] =
    "Usage: norikvctl bench [OPTION...] WORKLOAD...\n"
    "\n"
    "Measure the throughput and latency of a cluster. The command loads test keys under a new,\n"
    "random prefix, runs each WORKLOAD, and deletes the keys. It does not access any other keys,\n"
    "but its load can slow down other clients. Requests are spread evenly over the addresses of\n"
    "--addr and are not retried.\n"
    "\n"
    "The workloads put and get access uniformly chosen keys. The YCSB workloads favor popular\n"
    "keys: a (50% gets, 50% puts), b (95% gets, 5% puts), c (only gets), d (95% gets of recent\n"
    "keys, 5% inserts), e (95% short scans, 5% inserts) and f (50% gets, 50% read-modify-writes).\n"
    "\n"
    "By default, each caller sends a request as soon as its previous request completes (closed\n"
    "loop). With --rate, requests follow a fixed schedule (open loop), and their latency includes\n"
    "the time that they wait for an idle caller.\n"
    "\n"
    "  --keys N          number of keys to load; default 100000\n"
    "  --value-bytes N   size of each value; default 256\n"
    "  --batch N         keys per request, except for scans; default 1\n"
    "  --rate N          start N requests per second\n"
    "  --callers N       maximum number of requests in flight, up to 16384; default 64, or 1024\n"
    "                    with --rate\n"
    "  --connections N   connections to each address, up to 64; default 1\n"
    "  --duration TIME   how long to measure each workload; default 10s\n"
    "  --warmup TIME     how long to run each workload before measuring, or 0s; default 1s\n"
    "  --interval TIME   length of the windows in the JSON output; default 1s\n"
    "  --prefix PREFIX   create the random prefix under PREFIX; default "
    "norikv-bench/\n" CTL_ADDRESS_HELP
    "  --timeout TIME    time limit of each call of a workload; default 5s. Calls that load or\n"
    "                    delete the keys are allowed at least 30s\n"
    "  --json            print one line of JSON for each workload\n" CTL_CREDENTIALS_HELP "\n"
    "Exit status: 0 if every measured request succeeded; 1 if some failed; 2 if the command was\n"
    "interrupted, or on any other error.\n"
    "\n"
    "Examples:\n"
    "  norikvctl bench put get\n"
    "  norikvctl --addr db1:7447,db2:7447,db3:7447 bench --keys 1000000 a b c f d e\n"
    "  norikvctl bench --rate 5000 --duration 10m --interval 10s --json put\n";

struct bench {
    struct ctl_kv command;
    char **workloads;
    const char *parent_prefix;
    const char *warmup;
    uint32_t initial_keys;
    uint32_t connections;
    struct loadgen_config config;
    struct loadgen_dataset dataset;

    /* The memory of the data set's prefix. */
    char prefix[NK_KEY_BYTES_MAX];
};

/* Returns an error message, or NULL if the command line is valid. */
static const char *validate_arguments(const struct bench *bench)
{
    const struct loadgen_config *config = &bench->config;
    uint64_t key_bytes = strlen(bench->parent_prefix) + RUN_ID_BYTES + LOADGEN_KEY_DIGITS;
    uint64_t request_bytes =
        config->batch * (key_bytes + bench->dataset.value_bytes + OP_OVERHEAD_BYTES);
    uint64_t longest_ms = nk_max_u64(nk_max_u64(config->duration_ms, config->warmup_ms),
                                     nk_max_u64(config->interval_ms, config->timeout_ms));
    const struct {
        bool is_valid;
        const char *error;
    } checks[] = {
        {config->batch > 0 && config->batch <= NK_BATCH_OPS_MAX, "--batch must be from 1 to 1000"},
        {bench->initial_keys > 0, "--keys must be at least 1"},
        {bench->initial_keys >= config->batch, "--keys must be at least the batch size"},
        {bench->dataset.value_bytes <= NK_VALUE_BYTES_MAX, "--value-bytes must be at most 1048576"},
        {config->callers > 0 && config->callers <= LOADGEN_CALLERS_MAX,
         "--callers must be from 1 to 16384"},
        {config->rate <= LOADGEN_RATE_MAX, "--rate must be at most 1000000"},
        {bench->connections > 0 && bench->connections <= CONNECTIONS_MAX,
         "--connections must be from 1 to 64"},
        {key_bytes <= NK_KEY_BYTES_MAX, "--prefix is too long"},
        {request_bytes <= NK_REQUEST_BYTES_MAX,
         "a request would exceed 2 MiB; reduce --batch or --value-bytes"},
        {request_bytes * config->callers <= NK_GIB,
         "the requests in flight could exceed 1 GiB; reduce --callers"},
        {longest_ms <= DURATION_MS_MAX, "durations must be at most 7d"},
        {config->duration_ms / config->interval_ms <= WINDOWS_MAX,
         "there would be more than 100000 windows; increase --interval"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(checks); i++) {
        if (!checks[i].is_valid) {
            return checks[i].error;
        }
    }
    return NULL;
}

/* Returns false and sets `reason` unless the arguments are one or more known workloads. */
static bool validate_workloads(const struct bench *bench, struct nk_text *reason)
{
    int count = 0;
    while (count < bench->command.argument_count &&
           loadgen_find_workload(bench->workloads[count]) != NULL) {
        count++;
    }
    if (count < bench->command.argument_count) {
        nk_text_printf(reason, "unknown workload \"%.64s\"; ", bench->workloads[count]);
    } else if (count > 0) {
        return true;
    }
    nk_text_add(reason, "expected one or more of the workloads put, get, a, b, c, d, e and f");
    return false;
}

/* Returns a client for the calls that are not measured. A short --timeout does not apply to them,
 * because it would prevent the deletion of the keys after a run that overloaded the cluster. */
static struct client unmeasured_client(const struct bench *bench, struct nk_arena *arena)
{
    struct client client = ctl_client(&bench->command.common, arena);
    client.timeout_ms = nk_max_u64(client.timeout_ms, CTL_BULK_TIMEOUT_MS_DEFAULT);
    return client;
}

/* Reads a key through every address, so that a wrong address or missing permission is reported
 * before anything is written. Returns false and sets `reason` on failure. */
static bool probe_addresses(struct bench *bench, struct nk_text *reason)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/Get",
        .response = &norikv__v1__get_response__descriptor,
    };
    Norikv__V1__GetRequest request = NORIKV__V1__GET_REQUEST__INIT;
    request.key = nk_binary_of(loadgen_dataset_key(&bench->dataset, 0));
    const struct client client = unmeasured_client(bench, &bench->command.arena);
    for (size_t i = 0; i < client.nodes->count; i++) {
        struct client_nodes node = {
            .items = &client.nodes->items[i], .count = 1, .is_subset = client.nodes->count > 1};
        struct client single = client;
        single.nodes = &node;
        ProtobufCMessage *response;
        if (client_call(&single, &method, &request.base, &response, reason) != CLIENT_OK) {
            return false;
        }
    }
    return true;
}

/* ---- Loading and deleting the keys ---- */

struct bulk_write {
    struct bench *bench;
    uint64_t key_count;
    struct ctl_progress progress;
    bool failed;
};

static void record_bulk_write(void *ctx, const struct ctl_op_outcome *outcome)
{
    struct bulk_write *bulk = ctx;
    uint64_t count = outcome->tag + 1;

    /* If loading fails, only the keys that may have been written need to be deleted. */
    if (outcome->result == CLIENT_OK || outcome->result == CLIENT_UNKNOWN) {
        bulk->bench->dataset.key_count = nk_max_u64(bulk->bench->dataset.key_count, count);
    }
    if (outcome->result == CLIENT_OK) {
        ctl_progress_update(&bulk->progress, count, (int)(count * 100 / bulk->key_count));
    } else if (!bulk->failed) {
        bulk->failed = true;
        ctl_progress_clear(&bulk->progress);
        ctl_kv_report_key(bulk->bench->command.name, outcome->key, outcome->message);
    }
}

/* Puts or deletes the first `key_count` keys, with retries. An interrupt stops only the puts.
 * Prints an error and returns false if a write fails. */
static bool write_all_keys(struct bench *bench, Norikv__V1__Op__OpCase type, uint64_t key_count)
{
    bool is_put = type == NORIKV__V1__OP__OP_PUT;
    struct bulk_write bulk = {.bench = bench, .key_count = key_count};
    ctl_progress_init(&bulk.progress, is_put ? "Loaded" : "Deleted", false);
    struct client client = unmeasured_client(bench, NULL);

    /* The addresses have been probed, so refused connections indicate a restart. */
    client.connect_ms = client.timeout_ms;
    struct ctl_batcher *batcher = ctl_batcher_open(&client, record_bulk_write, &bulk);
    ctl_batcher_omit_idempotency_keys(batcher);
    for (uint64_t i = 0; i < key_count && !(is_put && ctl_is_interrupted()); i++) {
        Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
        Norikv__V1__DeleteRequest deletion = NORIKV__V1__DELETE_REQUEST__INIT;
        put.key = deletion.key = nk_binary_of(loadgen_dataset_key(&bench->dataset, i));
        Norikv__V1__Op op = NORIKV__V1__OP__INIT;
        op.op_case = type;
        if (is_put) {
            put.value = nk_binary_of(loadgen_dataset_value(&bench->dataset));
            op.put = &put;
        } else {
            op.delete_ = &deletion;
        }
        if (!ctl_batcher_add(batcher, &op, i)) {
            break;
        }
    }
    ctl_batcher_close(&batcher);
    ctl_progress_clear(&bulk.progress);
    return !bulk.failed;
}

/* ---- Running the workloads ---- */

/* Runs a workload and prints its results. Returns whether every measured request succeeded. */
static bool run_workload(struct bench *bench, struct client_pool *pool, const char *name)
{
    bench->config.workload = *loadgen_find_workload(name);
    uint64_t started_us = ctl_now_us();
    uint64_t cpu_before_us = ctl_cpu_time_us();
    struct loadgen_codec codec = {.dataset = &bench->dataset};
    struct ctl_load_driver driver = {
        .generator = loadgen_new(&bench->config, &bench->dataset, started_us),
        .pool = pool,
        .protocol = &loadgen_norikv_protocol,
        .codec = &codec,
    };
    struct bench_report report = {
        .config = &bench->config,
        .results = loadgen_results(driver.generator),
        .key_count = bench->dataset.key_count,
        .value_bytes = bench->dataset.value_bytes,
    };
    struct ctl_progress progress;
    ctl_progress_init(&progress, NULL, false);
    while (ctl_load_driver_step(&driver)) {
        if (ctl_progress_is_due(&progress)) {
            bench_report_draw_progress(&report, &progress);
        }
    }
    ctl_progress_clear(&progress);
    report.cpu_percent =
        (ctl_cpu_time_us() - cpu_before_us) * 100 / nk_max_u64(ctl_now_us() - started_us, 1);
    report.interrupted = ctl_is_interrupted();
    if (bench->command.common.json) {
        bench_report_print_json(&report);
    } else {
        bench_report_print_table(&report);
    }
    (void)fflush(stdout);
    bool succeeded = report.results->total.failed == 0;
    loadgen_codec_deinit(&codec);
    loadgen_free(&driver.generator);
    return succeeded;
}

static enum ctl_exit load_and_run_workloads(struct bench *bench, struct client_pool *pool)
{
    (void)fprintf(stderr, "loading %" PRIu32 " %s under %s\n", bench->initial_keys,
                  bench->initial_keys == 1 ? "key" : "keys", bench->prefix);
    if (!write_all_keys(bench, NORIKV__V1__OP__OP_PUT, bench->initial_keys)) {
        return CTL_FAILURE;
    }
    bool succeeded = true;
    for (int i = 0; i < bench->command.argument_count && !ctl_is_interrupted() && !ferror(stdout);
         i++) {
        succeeded &= run_workload(bench, pool, bench->workloads[i]);
    }
    if (ctl_is_interrupted()) {
        return ctl_fail(bench->command.name, "interrupted; deleting the test keys");
    }
    return succeeded ? CTL_OK : CTL_BAD;
}

static enum ctl_exit run_benchmark(struct bench *bench, const struct client *client)
{
    char line[NK_KEY_BYTES_MAX + CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    nk_text_init(&reason, line, sizeof line);
    struct client_pool *pool = NULL;
    if (probe_addresses(bench, &reason)) {
        pool = client_pool_open(client, bench->connections * client->nodes->count, &reason);
    }
    if (pool == NULL) {
        return ctl_fail(bench->command.name, line);
    }

    /* Neither an interrupt nor a closed output pipe may prevent the deletion of the keys. */
    ctl_handle_interrupts();
    (void)signal(SIGPIPE, SIG_IGN);
    enum ctl_exit code = load_and_run_workloads(bench, pool);
    client_pool_close(&pool);
    if (!write_all_keys(bench, NORIKV__V1__OP__OP_DELETE, bench->dataset.key_count)) {
        nk_text_printf(&reason,
                       "failed to delete the test keys; use delete --prefix to remove \"%s\"",
                       bench->prefix);
        return ctl_fail(bench->command.name, line);
    }
    return code;
}

/* Parses --warmup, which may be zero, unlike other durations. Returns false if it is invalid. */
static bool parse_warmup(struct bench *bench, struct nk_text *reason)
{
    const struct ctl_option option = {"--warmup", CTL_OPTION_DURATION, &bench->config.warmup_ms};
    char *words[] = {(char *)option.name, (char *)bench->warmup};
    int argument_count;
    return strcmp(bench->warmup, "0s") == 0 || strcmp(bench->warmup, "0ms") == 0 ||
           ctl_options_parse(&option, 1, NK_COUNT_OF(words), words, &argument_count, reason);
}

static enum ctl_exit configure_and_run(struct bench *bench)
{
    char message[256];
    struct nk_text reason;
    nk_text_init(&reason, message, sizeof message);
    if (!validate_workloads(bench, &reason) || !parse_warmup(bench, &reason)) {
        return ctl_fail(bench->command.name, message);
    }
    struct client client = ctl_client(&bench->command.common, &bench->command.arena);
    bench->config.timeout_ms = client.timeout_ms;
    if (bench->config.rate == 0) {
        return ctl_fail(bench->command.name,
                        "--rate must be at least 1; omit it for a closed loop");
    }
    if (bench->config.rate == UNSPECIFIED) {
        bench->config.rate = 0;
    }
    if (bench->config.callers == UNSPECIFIED) {
        bench->config.callers = bench->config.rate > 0 ? OPEN_LOOP_CALLERS : CLOSED_LOOP_CALLERS;
    }
    const char *error = validate_arguments(bench);
    if (error != NULL) {
        return ctl_fail(bench->command.name, error);
    }
    uint64_t run_id = env_posix_random_seed();
    (void)snprintf(bench->prefix, sizeof bench->prefix, "%s%016" PRIx64 "/", bench->parent_prefix,
                   run_id);
    bench->dataset.prefix = bench->prefix;
    loadgen_dataset_init(&bench->dataset, run_id);
    enum ctl_exit code = run_benchmark(bench, &client);
    loadgen_dataset_deinit(&bench->dataset);
    return code;
}

enum ctl_exit ctl_bench(int argc, char **argv)
{
    struct bench bench = {
        .workloads = argv,
        .parent_prefix = "norikv-bench/",
        .warmup = "1s",
        .initial_keys = 100000,
        .connections = 1,
        .config = {.batch = 1,
                   .rate = UNSPECIFIED,
                   .callers = UNSPECIFIED,
                   .duration_ms = 10000,
                   .interval_ms = 1000},
        .dataset.value_bytes = 256,
    };
    const struct ctl_option options[] = {
        CTL_COMMON_OPTIONS(&bench.command.common),
        {"--keys", CTL_OPTION_COUNT, &bench.initial_keys},
        {"--value-bytes", CTL_OPTION_COUNT, &bench.dataset.value_bytes},
        {"--batch", CTL_OPTION_COUNT, &bench.config.batch},
        {"--rate", CTL_OPTION_COUNT, &bench.config.rate},
        {"--callers", CTL_OPTION_COUNT, &bench.config.callers},
        {"--connections", CTL_OPTION_COUNT, &bench.connections},
        {"--duration", CTL_OPTION_DURATION, &bench.config.duration_ms},
        {"--warmup", CTL_OPTION_TEXT, &bench.warmup},
        {"--interval", CTL_OPTION_DURATION, &bench.config.interval_ms},
        {"--prefix", CTL_OPTION_TEXT, &bench.parent_prefix},
    };
    enum ctl_exit code;
    if (ctl_kv_parse(&bench.command, "bench", help, options, NK_COUNT_OF(options), argc, argv,
                     INT_MAX, &code)) {
        code = configure_and_run(&bench);
    }
    ctl_kv_end(&bench.command);
    return code;
}
