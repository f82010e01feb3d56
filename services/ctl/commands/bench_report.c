#include "bench_report.h"

#include <stdio.h>

#include "common/base/units.h"

#include "services/ctl/loadgen/loadgen.h"
#include "services/ctl/output.h"

void bench_report_draw_progress(const struct bench_report *report, struct ctl_progress *progress)
{
    const struct loadgen_results *results = report->results;
    const char *name = report->config->workload.name;
    char line[128];
    if (results->elapsed_us == 0) {
        (void)snprintf(line, sizeof line, "Workload %s: warming up", name);
    } else {
        struct loadgen_summary recent =
            results->window_count > 0 ? results->windows[results->window_count - 1]
                                      : loadgen_summarize(&results->total, results->elapsed_us);
        uint64_t percent = results->elapsed_us / NK_US_PER_MS * 100 / report->config->duration_ms;
        (void)snprintf(
            line, sizeof line,
            "Workload %s: %" PRIu64 "%%, %.0f requests/s, p99 %.2f ms, %" PRIu64 " failed", name,
            nk_min_u64(percent, 100), recent.per_second, recent.p99_ms, results->total.failed);
    }
    ctl_progress_draw(progress, line);
}

static void add_summary_row(struct ctl_table *table, const char *name,
                            struct loadgen_summary summary)
{
    ctl_table_add(table, name);
    ctl_table_add_number(table, summary.requests);
    ctl_table_add_number(table, summary.failed);
    ctl_table_add_number(table, (uint64_t)(summary.per_second + 0.5));
    ctl_table_add_number(table, (uint64_t)(summary.keys_per_second + 0.5));
    const double latencies_ms[] = {summary.p50_ms, summary.p90_ms, summary.p99_ms, summary.p999_ms,
                                   summary.max_ms};
    for (size_t i = 0; i < NK_COUNT_OF(latencies_ms); i++) {
        char cell[CTL_CELL_SIZE];
        (void)snprintf(cell, sizeof cell, "%.2fms", latencies_ms[i]);
        ctl_table_add(table, summary.requests > 0 ? cell : "-");
    }
}

static void print_operations(const struct bench_report *report)
{
    static const char *const headers[] = {"OPERATION", "OK",  "FAILED", "OK/S",  "KEYS/S",
                                          "P50",       "P90", "P99",    "P99.9", "MAX"};
    const struct loadgen_results *results = report->results;
    struct ctl_table table;
    ctl_table_init(&table, headers, NK_COUNT_OF(headers));
    size_t row_count = 0;
    for (enum loadgen_operation i = 0; i < LOADGEN_OPERATION_COUNT; i++) {
        if (report->config->workload.percent[i] > 0) {
            add_summary_row(&table, loadgen_operation_name(i),
                            loadgen_summarize(&results->operations[i], results->elapsed_us));
            row_count++;
        }
    }
    if (row_count > 1) {
        add_summary_row(&table, "total", loadgen_summarize(&results->total, results->elapsed_us));
    }
    ctl_table_end(&table);
}

void bench_report_print_table(const struct bench_report *report)
{
    const struct loadgen_config *config = report->config;
    (void)printf("\nWorkload %s: %.1f s%s, ", config->workload.name,
                 (double)report->results->elapsed_us / NK_US_PER_SEC,
                 report->interrupted ? " (interrupted)" : "");
    if (config->rate > 0) {
        (void)printf("open loop at %" PRIu32 " requests/s", config->rate);
    } else {
        (void)printf("closed loop with %" PRIu32 " %s", config->callers,
                     config->callers == 1 ? "caller" : "callers");
    }
    (void)printf(", client CPU %" PRIu64 "%%\n", report->cpu_percent);
    print_operations(report);
    for (uint32_t status = 0; status < LOADGEN_STATUS_COUNT; status++) {
        const struct loadgen_error *error = &report->results->errors[status];
        if (error->count > 0) {
            (void)printf("%" PRIu64 " failed with %s; first error: %s\n", error->count,
                         loadgen_status_name(status), error->message);
        }
    }
}

void bench_report_print_json(const struct bench_report *report)
{
    struct nk_buf memory;
    struct nk_json json;
    ctl_json_begin(&json, &memory);
    ctl_json_text(&json, "workload", report->config->workload.name);
    ctl_json_number(&json, "keys", report->key_count);
    ctl_json_number(&json, "value_bytes", report->value_bytes);
    ctl_json_number(&json, "batch", report->config->batch);
    ctl_json_number(&json, "callers", report->config->callers);
    ctl_json_number(&json, "rate", report->config->rate);
    ctl_json_number(&json, "client_cpu_percent", report->cpu_percent);
    nk_json_name(&json, "interrupted");
    nk_json_bool(&json, report->interrupted);
    loadgen_results_write_json(report->results, &json);
    ctl_json_end(&json);
}
