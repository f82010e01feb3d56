#pragma once

/* Chooses the rate of a backup from its measured effect on client latency.
 *
 * Time is divided into intervals, and the caller collects the latencies of client requests for each
 * interval. While clients are active, the controller repeats a cycle of ten intervals. It admits no
 * work during three of them. In the first, which is repeated if necessary, the work in progress
 * drains. The other two provide the baseline, which is the latency of the current workload without
 * the backup. Once per cycle, the controller counts the requests in the remaining intervals that
 * were slow compared with the baseline, and raises or lowers the rate. While measurements show that
 * the cluster is idle, it admits all work.
 *
 * Times are in microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include <stdbool.h>

#include "common/base/latency.h"
#include "common/base/units.h"

#define PACE_INTERVAL_US  (125 * NK_US_PER_MS)

/* Rates in bytes per second. The minimum guarantees that a backup ends. */
#define PACE_RATE_INITIAL ((uint64_t)(16 * NK_MIB))
#define PACE_RATE_MIN     ((uint64_t)(2 * NK_MIB))

struct pace {
    /* The rate in bytes per second that applies while clients are active. */
    uint64_t rate;

    /* The remaining fields are private. `position` is the current interval of the cycle. */
    uint32_t position;
    uint64_t interval_end_us;

    /* When the work that has been admitted is paid for, and its amount in this cycle. */
    uint64_t paid_us;
    uint64_t cycle_bytes;

    /* Whether any measurement has arrived, and until when clients count as active. */
    bool measured;
    uint64_t active_until_us;

    /* The number of fast requests that must complete before the rate may grow again. */
    uint64_t debt;

    /* A weighted sum in which older cycles count less. */
    struct nk_latencies baseline;

    /* The latencies outside the baseline intervals in this cycle. */
    struct nk_latencies loaded;
};

/* Starts with a baseline interval, at the first call of pace_end_interval. */
void pace_init(struct pace *pace);

/* Returns true if an interval has just ended. The caller must then request the latencies since its
 * previous request, and pass them to pace_add_latencies together with *out_is_baseline. `drained`
 * states that no admitted work is still in progress. */
bool pace_end_interval(struct pace *pace, uint64_t now_us, bool drained, bool *out_is_baseline);

/* Adds one node's latencies for one interval. An empty histogram shows that the node was idle. */
void pace_add_latencies(struct pace *pace, const struct nk_latencies *latencies, bool is_baseline,
                        uint64_t now_us);

/* Returns whether measurements show that no client is active. */
bool pace_is_idle(const struct pace *pace, uint64_t now_us);

/* Returns 0 and charges `bytes` if work may start now. Otherwise, returns how long to wait before
 * the next attempt. */
uint64_t pace_admit(struct pace *pace, uint64_t bytes, uint64_t now_us);
