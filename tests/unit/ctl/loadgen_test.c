#include <criterion/criterion.h>

#include "common/base/units.h"
#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/ctl/loadgen/loadgen.h"
#include "services/ctl/loadgen/zipfian.h"

#define KEYS  1000
#define DRAWS 20000

static struct loadgen_dataset dataset = {.prefix = "p/", .value_bytes = 200, .key_count = KEYS};
static struct loadgen_config config = {
    .callers = 1, .batch = 1, .duration_ms = 1000, .timeout_ms = 5000};
static struct loadgen *generator;
static const struct loadgen_results *results;
static uint64_t now_us = 77;

static void set_up(void)
{
    loadgen_dataset_init(&dataset, 1);
}

static void tear_down(void)
{
    if (generator != NULL) {
        loadgen_free(&generator);
    }
    loadgen_dataset_deinit(&dataset);
}

TestSuite(loadgen, .init = set_up, .fini = tear_down);

/* Starts the named workload, or the workload in `config` if `name` is NULL. */
static void start_workload(const char *name)
{
    if (name != NULL) {
        config.workload = *loadgen_find_workload(name);
    }
    generator = loadgen_new(&config, &dataset, now_us);
    results = loadgen_results(generator);
}

static const struct loadgen_call *next_call(void)
{
    return loadgen_next_call(generator, now_us);
}

static void succeed_after(const struct loadgen_call *call, uint64_t delay_us)
{
    now_us += delay_us;
    const struct loadgen_response response = {.key_count = call->key_count};
    loadgen_complete_call(generator, call, &response, now_us);
}

/* Finishes a run with one caller, in which every call takes `delay_us`. */
static struct loadgen_summary finish_run(uint64_t delay_us)
{
    for (;;) {
        const struct loadgen_call *call = next_call();
        if (call != NULL) {
            succeed_after(call, delay_us);
        } else if (loadgen_phase(generator) == LOADGEN_FINISHED) {
            return loadgen_summarize(&results->total, results->elapsed_us);
        } else {
            now_us = loadgen_wakeup_us(generator);
        }
    }
}

Test(loadgen, workloads_have_the_ycsb_mixes)
{
    static const struct {
        const char *name;
        enum loadgen_operation operation;
        double share;
    } cases[] = {
        {"a", LOADGEN_PUT, 0.5},   {"B", LOADGEN_PUT, 0.05},
        {"c", LOADGEN_GET, 1},     {"d", LOADGEN_INSERT, 0.05},
        {"e", LOADGEN_SCAN, 0.95}, {"f", LOADGEN_READ_MODIFY_WRITE, 0.5},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        start_workload(cases[i].name);
        double total = (double)finish_run(25).requests;
        double count = (double)results->operations[cases[i].operation].latency.count;
        cr_expect_float_eq(count / total, cases[i].share, 0.01, "%s", cases[i].name);
        loadgen_free(&generator);
    }
}

Test(loadgen, zipfian_matches_ycsb)
{
    /* YCSB precomputes this constant. The hottest key receives 1 / zeta of the requests. */
    struct zipfian zipfian;
    zipfian_init(&zipfian, UINT64_C(10000000000));
    cr_expect_float_eq(zipfian.zeta, 26.46902820178302, 1e-6);

    start_workload("c");
    uint64_t counts[KEYS] = {0};
    uint64_t hottest = 0;
    for (size_t i = 0; i < DRAWS; i++) {
        const struct loadgen_call *call = next_call();
        hottest = nk_max_u64(hottest, ++counts[call->keys[0]]);
        succeed_after(call, 1);
    }
    cr_expect_float_eq((double)hottest / DRAWS, 1 / zipfian.zeta, 0.005);
}

Test(loadgen, zipfian_covers_exactly_the_ranks_of_small_sets)
{
    for (uint64_t count = 1; count <= 5; count++) {
        struct zipfian zipfian;
        zipfian_init(&zipfian, count);
        uint64_t seen = 0;
        for (size_t i = 0; i < 1000; i++) {
            seen |= UINT64_C(1) << zipfian_next(&zipfian, &dataset.prng);
        }
        cr_expect_eq(seen, (UINT64_C(1) << count) - 1);
    }
}

Test(loadgen, batches_have_distinct_keys)
{
    config.batch = KEYS;
    start_workload("a");
    const struct loadgen_call *call = next_call();
    bool seen[KEYS] = {0};
    for (size_t i = 0; i < call->key_count; i++) {
        seen[call->keys[i]] = true;
    }
    cr_expect_null(memchr(seen, 0, sizeof seen));
}

static uint64_t highest_key_read(void)
{
    uint64_t highest = 0;
    for (size_t i = 0; i < 1000; i++) {
        const struct loadgen_call *call = next_call();
        highest = call->operation == LOADGEN_GET ? nk_max_u64(highest, call->keys[0]) : highest;
        succeed_after(call, 1);
    }
    return highest;
}

Test(loadgen, gets_do_not_overtake_inserts)
{
    config.callers = 2;
    start_workload("d");
    const struct loadgen_call *call;
    while ((call = next_call())->operation != LOADGEN_PUT) {
        succeed_after(call, 1);
    }
    cr_expect_eq(highest_key_read(), KEYS - 1);
    uint64_t key_count = dataset.key_count;
    succeed_after(call, 1);
    cr_expect_geq(highest_key_read(), key_count);
}

Test(loadgen, inserts_stop_at_the_key_limit)
{
    config.workload.percent[LOADGEN_INSERT] = 100;
    config.batch = 10;
    config.key_count_max = KEYS + 25;
    start_workload(NULL);
    cr_expect_eq(finish_run(1).requests, 3);
    cr_expect_eq(results->total.keys, 25);
}

Test(loadgen, read_modify_write_is_one_request_even_after_a_stop)
{
    config.workload.percent[LOADGEN_READ_MODIFY_WRITE] = 100;
    start_workload(NULL);
    const struct loadgen_call *call = next_call();
    uint64_t key = call->keys[0];
    cr_expect_eq(call->operation, LOADGEN_GET);
    loadgen_stop(generator);
    succeed_after(call, 1000);
    call = next_call();
    cr_expect(call->operation == LOADGEN_PUT && call->keys[0] == key);
    succeed_after(call, 2000);
    struct loadgen_summary summary = finish_run(1);
    cr_expect(summary.requests == 1 && summary.max_ms == 3);
}

Test(loadgen, scans_continue_after_a_short_page)
{
    config.workload.percent[LOADGEN_SCAN] = 100;
    start_workload(NULL);
    const struct loadgen_call *call = next_call();
    uint32_t limit = call->scan_limit;
    struct loadgen_response page = {.key_count = limit - 1, .page_token = nk_bytes_of_string("t")};
    loadgen_complete_call(generator, call, &page, now_us);
    call = next_call();
    cr_expect(call->scan_limit == 1 && nk_bytes_equal(call->page_token, page.page_token));
    page.key_count = 1;
    loadgen_complete_call(generator, call, &page, now_us);
    cr_expect(results->total.latency.count == 1 && results->total.keys == limit);
    cr_expect_eq(next_call()->page_token.size, 0);
}

Test(loadgen, open_loop_charges_a_stall_to_every_delayed_request)
{
    config.rate = 1000;
    start_workload("put");
    succeed_after(next_call(), 500 * NK_US_PER_MS);
    struct loadgen_summary summary = finish_run(1);
    cr_expect(summary.requests == 1000 && summary.per_second == 1000);
    cr_expect_float_eq(summary.p90_ms, 400, 7);
    cr_expect_float_eq(summary.p99_ms, 490, 8);
}

Test(loadgen, open_loop_accounts_for_the_backlog_after_the_duration)
{
    config.rate = 1000;
    start_workload("put");
    succeed_after(next_call(), 5300 * NK_US_PER_MS);
    struct loadgen_summary summary = finish_run(1);
    cr_expect(summary.requests == 701 && summary.failed == 299);
    cr_expect_eq(results->errors[LOADGEN_STATUS_NOT_SENT].count, 299);
}

Test(loadgen, open_loop_excludes_only_the_slack_of_the_timer)
{
    config.rate = 10;
    start_workload("put");
    now_us += 900;
    succeed_after(next_call(), 100);
    cr_expect_eq(latency_us(&results->total.latency, 1), 100);
    cr_assert_null(next_call());
    now_us = loadgen_wakeup_us(generator) + 30000;
    succeed_after(next_call(), 100);
    cr_expect_eq(latency_us(&results->total.latency, 1), 28100);
}

Test(loadgen, windows_exclude_the_warmup_and_show_a_stall)
{
    config.warmup_ms = 100;
    config.interval_ms = 250;
    start_workload("get");
    succeed_after(next_call(), 99 * NK_US_PER_MS);
    succeed_after(next_call(), 606 * NK_US_PER_MS);
    cr_expect_eq(finish_run(10 * NK_US_PER_MS).requests, 41);
    static const uint64_t expected[] = {0, 0, 15, 26};
    cr_assert_eq(results->window_count, NK_COUNT_OF(expected));
    for (size_t i = 0; i < NK_COUNT_OF(expected); i++) {
        cr_expect_eq(results->windows[i].requests, expected[i]);
    }
    cr_expect(results->windows[2].max_ms == 606 && results->windows[3].max_ms == 10);
}

Test(loadgen, an_undefined_status_counts_as_unknown)
{
    start_workload("get");
    loadgen_complete_call(generator, next_call(), &(struct loadgen_response){.status = 99}, now_us);
    cr_expect_str_eq(loadgen_status_name(2), "UNKNOWN");
    cr_expect_eq(results->errors[2].count, 1);
}

Test(loadgen, a_partly_failed_batch_is_an_error)
{
    static char message[] = "OVERLOADED";
    Norikv__V1__OpResult ok = NORIKV__V1__OP_RESULT__INIT;
    Norikv__V1__OpResult failed = ok;
    failed.code = 8;
    failed.message = message;
    Norikv__V1__BatchResponse batch = NORIKV__V1__BATCH_RESPONSE__INIT;
    batch.results = (Norikv__V1__OpResult *[]){&ok, &failed, &ok};
    batch.n_results = config.batch = 3;
    batch.failed_count = 1;
    struct nk_buf packed = {0};
    nk_pack(&batch.base, &packed);

    start_workload("put");
    const struct loadgen_call *call = next_call();
    struct loadgen_response response = loadgen_norikv_protocol.decode(call, nk_buf_bytes(&packed));
    loadgen_complete_call(generator, call, &response, now_us);
    cr_expect(results->total.failed == 1 && results->total.latency.count == 0);
    cr_expect_eq(results->total.keys, 2);
    cr_expect_str_eq(results->errors[8].message, message);
    nk_buf_deinit(&packed);
}

static void expect_text(ProtobufCBinaryData field, const char *text)
{
    cr_expect(nk_bytes_equal(nk_bytes_of_binary(field), nk_bytes_of_string(text)), "%s", text);
}

Test(loadgen, requests_match_the_schema_and_stay_within_the_prefix)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    struct loadgen_codec codec = {.dataset = &dataset, .ttl_ms = 9};
    struct loadgen_call call = {
        .operation = LOADGEN_PUT, .keys = (uint64_t[]){7, 123}, .key_count = 2, .scan_limit = 5};
    cr_assert_str_eq(loadgen_norikv_protocol.encode(&codec, &call), "/norikv.v1.Kv/Batch");
    const Norikv__V1__BatchRequest *batch = (void *)nk_unpack(
        &norikv__v1__batch_request__descriptor, nk_buf_bytes(&codec.request), &arena);
    cr_assert(batch->n_ops == 2 && batch->ops[1]->op_case == NORIKV__V1__OP__OP_PUT);
    expect_text(batch->ops[1]->put->key, "p/000000000000123");
    cr_expect(batch->ops[1]->put->value.len == 200 && batch->ops[1]->put->ttl_ms == 9);

    nk_buf_clear(&codec.request);
    call.operation = LOADGEN_SCAN;
    cr_assert_str_eq(loadgen_norikv_protocol.encode(&codec, &call), "/norikv.v1.Kv/Scan");
    const Norikv__V1__ScanRequest *scan = (void *)nk_unpack(&norikv__v1__scan_request__descriptor,
                                                            nk_buf_bytes(&codec.request), &arena);
    expect_text(scan->range->prefix, "p/");
    expect_text(scan->range->start, "p/000000000000007");
    cr_expect_eq(scan->limit, 5);
    loadgen_codec_deinit(&codec);
    nk_arena_deinit(&arena);
}
