#include "results.h"

#include "common/base/alloc.h"
#include "common/base/text.h"
#include "common/base/units.h"

#define NS_PER_US ((uint64_t)1000)

const char *loadgen_status_name(uint32_t status)
{
    static const char *const names[LOADGEN_STATUS_COUNT] = {
        "OK",
        "CANCELLED",
        "UNKNOWN",
        "INVALID_ARGUMENT",
        "DEADLINE_EXCEEDED",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "RESOURCE_EXHAUSTED",
        "FAILED_PRECONDITION",
        "ABORTED",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
        "INTERNAL",
        "UNAVAILABLE",
        "DATA_LOSS",
        "UNAUTHENTICATED",
        "NOT_SENT",
    };
    return names[status];
}

struct loadgen_summary loadgen_summarize(const struct loadgen_counters *counters,
                                         uint64_t elapsed_us)
{
    const struct latency *latency = &counters->latency;
    double seconds = (double)nk_max_u64(elapsed_us, 1) / NK_US_PER_SEC;
    return (struct loadgen_summary){
        .seconds = seconds,
        .requests = latency->count,
        .failed = counters->failed,
        .per_second = (double)latency->count / seconds,
        .keys_per_second = (double)counters->keys / seconds,
        .p50_ms = latency_us(latency, 0.5) / NK_US_PER_MS,
        .p90_ms = latency_us(latency, 0.9) / NK_US_PER_MS,
        .p99_ms = latency_us(latency, 0.99) / NK_US_PER_MS,
        .p999_ms = latency_us(latency, 0.999) / NK_US_PER_MS,
        .max_ms = latency_us(latency, 1) / NK_US_PER_MS,
    };
}

void loadgen_results_deinit(struct loadgen_results *results)
{
    nk_free(results->windows);
}

void loadgen_results_add(struct loadgen_results *results, enum loadgen_operation operation,
                         const struct loadgen_response *outcome, uint64_t duration_us)
{
    struct loadgen_counters *all[] = {&results->total, &results->operations[operation],
                                      &results->window};
    for (size_t i = 0; i < NK_COUNT_OF(all); i++) {
        all[i]->keys += outcome->key_count;
        if (outcome->status == 0) {
            latency_add(&all[i]->latency, duration_us * NS_PER_US);
        } else {
            all[i]->failed++;
        }
    }
    struct loadgen_error *error = &results->errors[outcome->status];
    if (outcome->status != 0 && error->count++ == 0) {
        struct nk_text message;
        nk_text_init(&message, error->message, sizeof error->message);
        nk_text_add_printable(&message, outcome->message);
    }
}

void loadgen_results_end_window(struct loadgen_results *results, uint64_t end_us)
{
    results->windows =
        nk_realloc(results->windows, (results->window_count + 1) * sizeof *results->windows);
    results->windows[results->window_count++] =
        loadgen_summarize(&results->window, end_us - results->window_start_us);
    memset(&results->window, 0, sizeof results->window);
    results->window_start_us = end_us;
}

/* ---- JSON ---- */

void loadgen_json_decimal(struct nk_json *json, const char *name, double value)
{
    nk_json_name(json, name);
    nk_buf_printf(nk_json_raw(json), "%.3f", value);
}

static void write_summary(struct nk_json *json, struct loadgen_summary summary)
{
    loadgen_json_decimal(json, "seconds", summary.seconds);
    nk_json_name(json, "requests");
    nk_json_number(json, summary.requests);
    nk_json_name(json, "failed");
    nk_json_number(json, summary.failed);
    loadgen_json_decimal(json, "per_second", summary.per_second);
    loadgen_json_decimal(json, "keys_per_second", summary.keys_per_second);
    loadgen_json_decimal(json, "p50_ms", summary.p50_ms);
    loadgen_json_decimal(json, "p90_ms", summary.p90_ms);
    loadgen_json_decimal(json, "p99_ms", summary.p99_ms);
    loadgen_json_decimal(json, "p999_ms", summary.p999_ms);
    loadgen_json_decimal(json, "max_ms", summary.max_ms);
}

void loadgen_results_write_json(const struct loadgen_results *results, struct nk_json *json)
{
    write_summary(json, loadgen_summarize(&results->total, results->elapsed_us));

    nk_json_name(json, "operations");
    nk_json_open(json, '{');
    for (enum loadgen_operation i = 0; i < LOADGEN_OPERATION_COUNT; i++) {
        struct loadgen_summary summary =
            loadgen_summarize(&results->operations[i], results->elapsed_us);
        if (summary.requests + summary.failed > 0) {
            nk_json_name(json, loadgen_operation_name(i));
            nk_json_open(json, '{');
            write_summary(json, summary);
            nk_json_close(json, '}');
        }
    }
    nk_json_close(json, '}');

    nk_json_name(json, "errors");
    nk_json_open(json, '{');
    for (uint32_t status = 0; status < LOADGEN_STATUS_COUNT; status++) {
        if (results->errors[status].count > 0) {
            nk_json_name(json, loadgen_status_name(status));
            nk_json_number(json, results->errors[status].count);
        }
    }
    nk_json_close(json, '}');

    nk_json_name(json, "windows");
    nk_json_open(json, '[');
    double start_seconds = 0;
    for (size_t i = 0; i < results->window_count; i++) {
        nk_json_open(json, '{');
        loadgen_json_decimal(json, "start_seconds", start_seconds);
        write_summary(json, results->windows[i]);
        nk_json_close(json, '}');
        start_seconds += results->windows[i].seconds;
    }
    nk_json_close(json, ']');
}
