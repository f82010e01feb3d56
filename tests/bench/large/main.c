/* Runs one workload of the large-data benchmark, verifies every result, and prints a JSON object.
 * tests/bench/large_data combines the workloads into measurements.
 *
 *   usage: bench_large TARGET WORKLOAD [--loaded N] [--deleted N] [--overwritten N] [--first N]
 *                      [--end N] [--seconds N] [--callers 8] [--batch 1] [--rate N] [--prefix TEXT]
 *
 * --loaded, --deleted and --overwritten describe the contents of the store (dataset.h). The run
 * takes the steps from --first to --end, and stops early after --seconds or SIGINT. The workloads
 * and their steps are:
 *
 *   load, overwrite, delete  The next write of that kind.
 *   verify                   A get of the next record.
 *   get                      A get of a random record.
 *   list-10, list-100        A listing of a random prefix with that many keys.
 *   list-absent              A listing of a prefix without keys.
 *   ycsb-e                   A scan of 1 to 100 keys from a random key, or a put in 5% of steps.
 *   scan                     A scan of the keys with --prefix in one of --end segments.
 *
 * The first four workloads combine --batch steps into a request. --rate limits the requests per
 * second. A failed request is counted and repeated. The field `end` of the output is the first step
 * that has not succeeded. An incorrect result ends the program with status 1. */

#include <inttypes.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/prng.h"
#include "common/base/units.h"
#include "services/ctl/client/interrupt.h"
#include "services/ctl/loadgen/latency.h"
#include "services/ctl/options.h"
#include "services/ctl/output.h"
#include "services/ctl/loadgen/results.h"
#include "tests/bench/engine/process.h"
#include "tests/bench/large/store.h"

#define NS_PER_SEC     UINT64_C(1000000000)
#define POLL_US        NK_US_PER_MS
#define RETRY_PAUSE_US (10 * NK_US_PER_MS)

/* The program exits if one request has failed for this long. */
#define RETRY_NS_MAX   (120 * NS_PER_SEC)

enum workload {
    LOAD,
    OVERWRITE,
    DELETE,
    VERIFY,
    GET,
    LIST_10,
    LIST_100,
    LIST_ABSENT,
    YCSB_E,
    SCAN
};

static const char *const workload_names[] = {"load",   "overwrite", "delete",   "verify",
                                             "get",    "list-10",   "list-100", "list-absent",
                                             "ycsb-e", "scan"};

static struct {
    const char *target;
    enum workload workload;
    const char *prefix;
    uint32_t first;
    uint32_t end;
    uint32_t seconds;
    uint32_t callers;
    uint32_t batch;
    uint32_t rate;
} options = {.prefix = "k/", .end = UINT32_MAX, .seconds = UINT32_MAX, .callers = 8, .batch = 1};

struct caller {
    struct request request;
    bool busy;
    uint64_t step;
    uint64_t started_ns;

    /* The number of acknowledged records that the request must return, and has returned. */
    uint64_t expected;
    uint64_t found;

    /* The record that must come next in a scan, or UINT64_MAX if any group may start. */
    uint64_t next_number;
    char last_key[DATASET_KEY_BYTES + 1];
};

static struct dataset dataset;

static struct {
    struct nk_prng prng;
    uint64_t started_ns;
    uint64_t next_step;
    uint64_t requests;
    uint64_t keys;
    uint64_t failures;

    /* The number of acknowledged records that the segments of a scan have returned. */
    uint64_t scanned;
    struct latency latency;

    /* The first step whose request was abandoned, or UINT64_MAX. */
    uint64_t abandoned_step;
} run = {.abandoned_step = UINT64_MAX};

/* ---- Verification ---- */

/* Returns the first live record of the same group from `number` on, or UINT64_MAX. `number` is
 * taken to follow the end of a group if it is the first number of one. */
static uint64_t next_in_group(uint64_t number)
{
    if (number % DATASET_GROUP_KEYS == 0) {
        return UINT64_MAX;
    }
    number += dataset_is_deleted(&dataset, number);
    return number < dataset.loaded ? number : UINT64_MAX;
}

void request_receive_record(struct request *request, struct nk_bytes key, struct nk_bytes value)
{
    struct caller *caller = NK_CONTAINER_OF(request, struct caller, request);
    uint64_t number;
    if (!dataset_identify(&dataset, key, value, &number)) {
        bench_fail("the key %.*s is deleted or has a wrong value", (int)key.size, key.data);
    }
    request->returned++;
    caller->found += number < dataset.loaded;
    if (request->kind != REQUEST_SCAN) {
        return;
    }
    if (nk_bytes_compare(key, nk_bytes_of_string(request->start)) < 0 ||
        nk_bytes_compare(key, nk_bytes_of_string(caller->last_key)) <= 0 ||
        memcmp(key.data, request->start, request->prefix_bytes) != 0 ||
        (caller->next_number != UINT64_MAX && number != caller->next_number)) {
        bench_fail("a scan from %s returned %.*s after \"%s\"", request->start, (int)key.size,
                   key.data, caller->last_key);
    }
    memcpy(caller->last_key, key.data, key.size);
    caller->next_number = request->segment_count > 1 ? UINT64_MAX : next_in_group(number + 1);
}

static void verify_completeness(const struct caller *caller)
{
    const struct request *request = &caller->request;
    if (options.workload == SCAN) {
        run.scanned += caller->found;
    } else if (request->kind == REQUEST_SCAN && request->count > 0) {
        /* Only the last group can end a scan early. */
        if (request->returned < request->count && caller->next_number != UINT64_MAX) {
            bench_fail("a scan from %s ended at \"%s\"", request->start, caller->last_key);
        }
    } else if (caller->found != caller->expected) {
        bench_fail("step %" PRIu64 " returned %" PRIu64 " records instead of %" PRIu64,
                   caller->step, caller->found, caller->expected);
    }
}

/* ---- Requests ---- */

static void prepare_records(struct caller *caller, enum request_kind kind, uint64_t first,
                            uint32_t stride)
{
    struct request *request = &caller->request;
    request->kind = kind;
    request->first = first;
    request->stride = stride;
    request->count = (uint32_t)(run.next_step - caller->step);
    if (kind == REQUEST_GET) {
        caller->expected = dataset_count_range(&dataset, first, first + request->count);
    }
}

/* Prepares a listing of the `count` records that share a prefix with record `number`. */
static void prepare_listing(struct caller *caller, uint64_t number, uint64_t count,
                            size_t prefix_bytes)
{
    uint64_t first = number - number % count;
    (void)dataset_key(first, caller->request.start);
    caller->request.start[prefix_bytes] = '\0';
    caller->request.prefix_bytes = prefix_bytes;
    caller->expected =
        dataset_count_range(&dataset, first, nk_min_u64(first + count, dataset.loaded));
}

static void prepare_request(struct caller *caller)
{
    struct request *request = &caller->request;
    uint64_t random = nk_prng_below(&run.prng, nk_max_u64(dataset.loaded, 1));
    switch (options.workload) {
    case LOAD:
        prepare_records(caller, REQUEST_PUT, caller->step, 1);
        break;
    case OVERWRITE:
        prepare_records(caller, REQUEST_PUT, caller->step * DATASET_STRIDE + 1, DATASET_STRIDE);
        break;
    case DELETE:
        prepare_records(caller, REQUEST_DELETE, caller->step * DATASET_STRIDE, DATASET_STRIDE);
        break;
    case VERIFY:
        prepare_records(caller, REQUEST_GET, caller->step, 1);
        break;
    case GET:
        prepare_records(caller, REQUEST_GET, random, 1);
        break;
    case LIST_10:
        prepare_listing(caller, random, 10, DATASET_PREFIX_10_BYTES);
        break;
    case LIST_100:
        prepare_listing(caller, random, 100, DATASET_PREFIX_100_BYTES);
        break;
    case LIST_ABSENT:
        prepare_listing(caller, random + 2 * (uint64_t)UINT32_MAX, 100, DATASET_PREFIX_100_BYTES);
        break;
    case YCSB_E:
        if (nk_prng_below(&run.prng, 100) < 5) {
            /* The next load writes the same record again. */
            prepare_records(caller, REQUEST_PUT, dataset.loaded + caller->step * DATASET_GROUP_KEYS,
                            1);
        } else {
            (void)dataset_key(random, request->start);
            request->count = (uint32_t)nk_prng_between(&run.prng, 1, 100);
            caller->next_number =
                dataset_is_deleted(&dataset, random) ? next_in_group(random + 1) : random;
        }
        break;
    case SCAN:
        (void)snprintf(request->start, sizeof request->start, "%s", options.prefix);
        request->prefix_bytes = strlen(request->start);
        request->segment = (uint32_t)caller->step;
        request->segment_count = options.end;
        break;
    }
}

static void start_request(struct caller *caller)
{
    *caller = (struct caller){
        .request = {.kind = REQUEST_SCAN, .page_token = caller->request.page_token},
        .busy = true,
        .step = run.next_step,
        .next_number = UINT64_MAX,
    };
    uint64_t steps = options.workload <= VERIFY ? options.batch : 1;
    run.next_step = nk_min_u64(run.next_step + steps, options.end);
    run.requests++;
    prepare_request(caller);
    caller->started_ns = process_now_ns();
    store_send(&caller->request);
}

static void retry_request(struct caller *caller)
{
    if (run.failures++ == 0) {
        (void)fprintf(stderr, "first failure: %s\n", caller->request.error);
    }
    if (process_now_ns() - caller->started_ns > RETRY_NS_MAX) {
        bench_fail("a request keeps failing: %s", caller->request.error);
    }
    caller->request.error[0] = '\0';
    if (ctl_is_interrupted()) {
        run.abandoned_step = nk_min_u64(run.abandoned_step, caller->step);
        caller->busy = false;
    } else {
        process_sleep_us(RETRY_PAUSE_US);
        store_send(&caller->request);
    }
}

static void end_attempt(struct caller *caller)
{
    struct request *request = &caller->request;
    if (request->error[0] != '\0') {
        retry_request(caller);
    } else if (request->page_token.size > 0) {
        store_send(request);
    } else {
        verify_completeness(caller);
        latency_add(&run.latency, process_now_ns() - caller->started_ns);
        run.keys += request->kind == REQUEST_SCAN ? request->returned : request->count;
        caller->busy = false;
    }
}

static void run_callers(struct caller *callers, size_t count)
{
    for (;;) {
        uint64_t elapsed_ns = process_now_ns() - run.started_ns;
        bool stopping = ctl_is_interrupted() || elapsed_ns / NS_PER_SEC >= options.seconds;
        uint64_t due = options.rate > 0 ? elapsed_ns * options.rate / NS_PER_SEC : UINT64_MAX;
        bool busy = false;
        for (size_t i = 0; i < count; i++) {
            if (!callers[i].busy && !stopping && run.next_step < options.end &&
                run.requests <= due) {
                start_request(&callers[i]);
            }
            busy |= callers[i].busy;
        }
        if (!busy && (stopping || run.next_step >= options.end)) {
            return;
        }
        struct request *request = store_receive(options.rate > 0 ? POLL_US : NK_US_PER_SEC);
        if (request != NULL) {
            end_attempt(NK_CONTAINER_OF(request, struct caller, request));
        }
    }
}

/* ---- The program ---- */

static void parse_options(int argc, char **argv)
{
    const struct ctl_option table[] = {
        {"--loaded", CTL_OPTION_COUNT, &dataset.loaded},
        {"--deleted", CTL_OPTION_COUNT, &dataset.deleted},
        {"--overwritten", CTL_OPTION_COUNT, &dataset.overwritten},
        {"--first", CTL_OPTION_COUNT, &options.first},
        {"--end", CTL_OPTION_COUNT, &options.end},
        {"--seconds", CTL_OPTION_COUNT, &options.seconds},
        {"--callers", CTL_OPTION_COUNT, &options.callers},
        {"--batch", CTL_OPTION_COUNT, &options.batch},
        {"--rate", CTL_OPTION_COUNT, &options.rate},
        {"--prefix", CTL_OPTION_TEXT, &options.prefix},
    };
    char error[CLIENT_ERROR_BYTES_MAX];
    struct nk_text reason;
    int count;
    nk_text_init(&reason, error, sizeof error);
    if (!ctl_options_parse(table, NK_COUNT_OF(table), argc - 1, argv + 1, &count, &reason)) {
        bench_fail("%s", error);
    }
    if (count != 2 || options.callers == 0 || options.batch == 0 ||
        strlen(options.prefix) > DATASET_PREFIX_100_BYTES) {
        bench_fail("invalid arguments; see tests/bench/large/main.c");
    }
    options.target = argv[1];
    while (strcmp(workload_names[options.workload], argv[2]) != 0) {
        if (++options.workload == NK_COUNT_OF(workload_names)) {
            bench_fail("unknown workload: %s", argv[2]);
        }
    }
    if (options.workload == OVERWRITE) {
        /* This makes dataset_value return the new values. */
        dataset.overwritten = options.end;
    }
}

int main(int argc, char **argv)
{
    parse_options(argc, argv);
    ctl_handle_interrupts();
    uint64_t opening_ns = process_now_ns();
    size_t count = store_open(options.target, &dataset, options.callers);
    struct caller *callers = nk_alloc_zero(count, sizeof *callers);
    struct process_io before = process_io();
    uint64_t cpu_before_us = process_cpu_us();
    run.started_ns = process_now_ns();
    run.next_step = options.first;
    nk_prng_init(&run.prng, run.started_ns);
    run_callers(callers, count);
    uint64_t ended_ns = process_now_ns();
    struct process_io after = process_io();
    if (options.workload == SCAN &&
        run.scanned != dataset_count_prefix(&dataset, nk_bytes_of_string(options.prefix))) {
        bench_fail("the scan returned a wrong number of records: %" PRIu64, run.scanned);
    }
    store_close();
    for (size_t i = 0; i < count; i++) {
        nk_buf_deinit(&callers[i].request.page_token);
    }
    nk_free(callers);
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_number(&json, "end", nk_min_u64(run.next_step, run.abandoned_step));
    ctl_json_number(&json, "requests", run.latency.count);
    ctl_json_number(&json, "keys", run.keys);
    ctl_json_number(&json, "failures", run.failures);
    ctl_json_number(&json, "run_us", (ended_ns - run.started_ns) / 1000);
    loadgen_json_decimal(&json, "p99_ms", latency_us(&run.latency, 0.99) / 1000);
    ctl_json_number(&json, "max_ms", run.latency.max_ns / 1000000);

    /* The remaining fields describe this process, and matter only for an embedded store. */
    ctl_json_number(&json, "open_us", (run.started_ns - opening_ns) / 1000);
    ctl_json_number(&json, "settle_us", (process_now_ns() - ended_ns) / 1000);
    ctl_json_number(&json, "cpu_us", process_cpu_us() - cpu_before_us);
    ctl_json_number(&json, "blocks", after.read_calls - before.read_calls);
    ctl_json_number(&json, "read_bytes", after.read_bytes - before.read_bytes);
    ctl_json_number(&json, "written_bytes", process_io().written_bytes);
    ctl_json_number(&json, "peak_bytes", process_peak_bytes());
    ctl_json_end(&json);
    return 0;
}
