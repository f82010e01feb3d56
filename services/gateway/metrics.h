#pragma once

/* The gateway's request metrics.  */

#include "common/observe/observe.h"
#include "services/gateway/gateway.h"
#include "services/gateway/request/outcome.h"

/* The registry borrows this struct until the registry is closed. The arrays are indexed by enum
 * gateway_op, and only operations that have a metric label are registered. */
struct gateway_metrics {
    struct nk_counter requests[GATEWAY_OP_END][GATEWAY_OUTCOME_COUNT];

    /* The latencies of successful requests, split by whether the key existed. All puts are recorded
     * as found. */
    struct nk_histogram found[GATEWAY_OP_END];
    struct nk_histogram not_found[GATEWAY_OP_END];
    struct nk_histogram failed[GATEWAY_OP_END];
    struct nk_gauge epoch;
    struct nk_gauge inflight_requests;
    struct nk_gauge watches;
    struct nk_gauge heartbeat_streams;
    struct nk_gauge waiting_for_users;
    struct nk_gauge relayed;
    struct nk_gauge shardhosts;
    struct nk_counter rate_limited;
    struct nk_counter deadline_rejections;
    struct nk_counter pipeline_messages;
    struct nk_counter pipeline_calls;

    /* Counts received frames that were dropped as invalid. */
    struct nk_counter invalid_frames;
};

void gateway_metrics_init(struct gateway_metrics *metrics, struct nk_registry *registry,
                          struct nk_budget_metrics *budget);

/* Records a completed request, whose operation must have a metric label. `duration_us` is the time
 * since the request was submitted. */
void gateway_metrics_count(struct gateway_metrics *metrics, const struct gateway_request *request,
                           uint64_t duration_us);

/* Records the status of a request but not its latency, as for an operation of a batch. */
void gateway_metrics_count_status(struct gateway_metrics *metrics, enum gateway_op op,
                                  enum nk_err err);
