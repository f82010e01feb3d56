#pragma once

/* Prints the progress and the results of "norikvctl bench". */

#include "services/ctl/progress.h"

struct loadgen_config;
struct loadgen_results;

struct bench_report {
    const struct loadgen_config *config;
    const struct loadgen_results *results;

    /* The data set at the start of the workload. */
    uint64_t key_count;
    uint32_t value_bytes;

    /* The CPU usage of norikvctl, as a percentage of one core. */
    uint64_t cpu_percent;
    bool interrupted;
};

void bench_report_draw_progress(const struct bench_report *report, struct ctl_progress *progress);
void bench_report_print_table(const struct bench_report *report);
void bench_report_print_json(const struct bench_report *report);
