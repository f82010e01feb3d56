#pragma once

/* Chooses the rate of a backup from its measured effect on client latency.
 *
 * Time is divided into intervals, and the caller collects the latencies of client requests for each
 * interval. While clients are active, the controller repeats a cycle of ten intervals. It admits no
 * work during three of them. In the first, which is repeated if necessary, the work in progress
 * drains. The other two provide the baseline, which is the latency of the current workload without
 * the backup. Once per cycle, the controller counts the requests in the remaining intervals that
 * were slow compared with the baseline, and raises or lowers the rate. It also lowers the rate
 * after a cycle in which a node was overloaded. It admits all work only while recent reports from
 * all nodes show that no client request has completed, is pending or was rejected.
 *
 * Times are in microseconds on a monotonic clock. The functions are pure and do not allocate. */

#include <stdbool.h>

#include "common/base/latency.h"
#include "common/base/units.h"

#define PACE_INTERVAL_US  (125 * NK_US_PER_MS)

/* Rates in bytes per second. The minimum guarantees that a backup finishes. */
#define PACE_RATE_INITIAL ((uint64_t)(16 * NK_MIB))
#define PACE_RATE_MIN     ((uint64_t)(2 * NK_MIB))

/* A node's client requests. `latencies` and `rejected` are cumulative since the node started. */
struct pace_report {
    struct nk_latencies latencies;
    uint64_t rejected;
    uint64_t pending;
};

/* The controller's state for one node. The caller owns it and initializes it to zero. */
struct pace_node {
    /* The time of the last report that yielded a measurement, or 0 if there has been no
     * measurement. */
    uint64_t measured_us;

    /* The remaining fields are private. */
    bool has_report;
    struct pace_report report;

    /* The last time at which the node reported that it had completed requests or had no pending
     * requests. */
    uint64_t progress_us;
};

struct pace {
    /* The rate in bytes per second that applies while clients are active. */
    uint64_t rate;

    /* The remaining fields are private. `position` is the current interval of the cycle. */
    uint32_t position;
    uint64_t interval_end_us;

    /* The earliest time at which the rate admits more work, and the bytes admitted in this
     * cycle. */
    uint64_t next_admission_us;
    uint64_t cycle_bytes;

    /* The time at which the reports become stale, and the time after which clients are considered
     * idle. */
    uint64_t measured_until_us;
    uint64_t active_until_us;

    /* Set if a node has rejected requests, stalled or failed to respond in this cycle. */
    bool overloaded;

    /* The number of fast requests that must complete before the rate may grow again. */
    uint64_t debt;

    /* A weighted sum in which older cycles count less. */
    struct nk_latencies baseline;

    /* The latencies outside the baseline intervals in this cycle. */
    struct nk_latencies loaded;
};

/* Initializes the controller. The first call to pace_end_interval starts a baseline interval. */
void pace_init(struct pace *pace);

/* Returns true if an interval has just ended. The caller must then request a report from every live
 * node, and pass each report to pace_add_report together with *out_is_baseline. Set `drained` if
 * all admitted work has finished. */
bool pace_end_interval(struct pace *pace, uint64_t now_us, bool drained, bool *out_is_baseline);

/* Adds the difference between `report` and the node's previous report. The first report of a node,
 * and the first after its restart, only serve as the starting point. */
void pace_add_report(struct pace *pace, struct pace_node *node, const struct pace_report *report,
                     bool is_baseline, uint64_t now_us);

/* Records that a live node did not respond in time, which counts as overload. */
void pace_add_timeout(struct pace *pace, uint64_t now_us);

/* Sets the lowest `measured_us` of all live nodes. Call it after each report. */
void pace_set_oldest_measurement(struct pace *pace, uint64_t measured_us);

/* Returns whether measurements show that no client is active. */
bool pace_is_idle(const struct pace *pace, uint64_t now_us);

/* Returns 0 and charges `bytes` if work may start now. Otherwise, returns how long to wait before
 * the next attempt. */
uint64_t pace_admit(struct pace *pace, uint64_t bytes, uint64_t now_us);
