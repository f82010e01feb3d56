#pragma once

/* The statistics of a run. A request is one operation of a workload. It may cover a batch of keys,
 * and may need several calls. */

#include "common/service/json.h"

#include "latency.h"
#include "protocol.h"

/* The statuses are gRPC's codes 0 to 16, and a code for a request of an open loop that timed out
 * while it was waiting for a caller. */
#define LOADGEN_STATUS_NOT_SENT 17
#define LOADGEN_STATUS_COUNT    18

const char *loadgen_status_name(uint32_t status);

struct loadgen_counters {
    /* The latencies of the successful requests. */
    struct latency latency;
    uint64_t failed;
    uint64_t keys;
};

struct loadgen_summary {
    double seconds;

    /* The numbers of successful and failed requests. */
    uint64_t requests;
    uint64_t failed;
    double per_second;
    double keys_per_second;

    /* The latencies are 0 if no request succeeded. */
    double p50_ms;
    double p90_ms;
    double p99_ms;
    double p999_ms;
    double max_ms;
};

struct loadgen_summary loadgen_summarize(const struct loadgen_counters *counters,
                                         uint64_t elapsed_us);

struct loadgen_error {
    uint64_t count;

    /* The first error message with this status, escaped and possibly truncated. */
    char message[160];
};

/* A zeroed struct contains no results. */
struct loadgen_results {
    /* The time since the end of the warmup. */
    uint64_t elapsed_us;
    struct loadgen_counters total;
    struct loadgen_counters operations[LOADGEN_OPERATION_COUNT];
    struct loadgen_error errors[LOADGEN_STATUS_COUNT];

    /* The finished windows. A request belongs to the window in which it completes. */
    struct loadgen_summary *windows;
    size_t window_count;

    /* The current window, and its start relative to the end of the warmup. */
    struct loadgen_counters window;
    uint64_t window_start_us;
};

void loadgen_results_deinit(struct loadgen_results *results);

/* Records a completed request. The status of `outcome` must be below LOADGEN_STATUS_COUNT. */
void loadgen_results_add(struct loadgen_results *results, enum loadgen_operation operation,
                         const struct loadgen_response *outcome, uint64_t duration_us);

/* Finishes the current window at `end_us`, relative to the end of the warmup. */
void loadgen_results_end_window(struct loadgen_results *results, uint64_t end_us);

/* Adds the results to an open JSON object. */
void loadgen_results_write_json(const struct loadgen_results *results, struct nk_json *json);

/* Adds a member with three decimal places to an open JSON object. */
void loadgen_json_decimal(struct nk_json *json, const char *name, double value);
