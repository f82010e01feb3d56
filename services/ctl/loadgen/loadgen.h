#pragma once

/* The load generator behind "norikvctl bench" and tests/bench. It decides which calls to make and
 * when, and collects the statistics. It performs no I/O and reads no clock. Until the phase is
 * LOADGEN_FINISHED, its driver repeats these steps:
 *
 * 1. Send every call that loadgen_next_call returns.
 * 2. Wait for a response, but no longer than until loadgen_wakeup_us.
 * 3. Pass the response to loadgen_complete_call.
 *
 * A caller executes one request at a time. In a closed loop, it starts the next request as soon as
 * the previous request completes. In an open loop, requests become due at a fixed rate and wait for
 * an idle caller. Their latency includes that wait, so a stalled server cannot improve its
 * percentiles by preventing requests from being sent (coordinated omission).
 *
 * The functions are not thread-safe, and the times passed to them must not decrease. */

#include "results.h"

#define LOADGEN_CALLERS_MAX 16384
#define LOADGEN_RATE_MAX    1000000

struct loadgen_config {
    struct loadgen_workload workload;

    /* The number of callers, from 1 to LOADGEN_CALLERS_MAX. */
    uint32_t callers;

    /* The number of keys per request, which scans ignore. It must be positive, and must not exceed
     * the size of the data set unless the workload consists of inserts. */
    uint32_t batch;

    /* The requests per second of an open loop, up to LOADGEN_RATE_MAX, or 0 for a closed loop. */
    uint32_t rate;

    /* Requests that complete during the warmup are not recorded. After the duration, the requests
     * that are due or in flight are still completed and recorded. */
    uint64_t warmup_ms;
    uint64_t duration_ms;

    /* The length of a window, or 0 for a single window. */
    uint64_t interval_ms;

    /* How long a request of an open loop may wait for a caller. */
    uint64_t timeout_ms;

    /* If this is not 0, the run ends when inserts have grown the data set to this many keys. */
    uint64_t key_count_max;
};

enum loadgen_phase {
    LOADGEN_WARMING_UP,
    LOADGEN_MEASURING,
    LOADGEN_FINISHED,
};

struct loadgen;

/* Starts a run. `dataset` is borrowed until the generator is freed. */
struct loadgen *loadgen_new(const struct loadgen_config *config, struct loadgen_dataset *dataset,
                            uint64_t now_us);

/* Frees the generator and its results, and sets *generator to NULL. */
void loadgen_free(struct loadgen **generator);

/* Returns a call to send now, or NULL. The call is valid until it has been completed. */
const struct loadgen_call *loadgen_next_call(struct loadgen *generator, uint64_t now_us);

/* Returns the time at which to call loadgen_next_call again if no response arrives, or UINT64_MAX
 * if only a response can advance the run. */
uint64_t loadgen_wakeup_us(const struct loadgen *generator);

void loadgen_complete_call(struct loadgen *generator, const struct loadgen_call *call,
                           const struct loadgen_response *response, uint64_t now_us);

/* Starts no further requests. The run finishes when the requests in flight have completed. */
void loadgen_stop(struct loadgen *generator);

enum loadgen_phase loadgen_phase(const struct loadgen *generator);

/* Returns the results so far. */
const struct loadgen_results *loadgen_results(const struct loadgen *generator);
