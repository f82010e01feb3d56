#pragma once

/* Implements GATEWAY_OP_OK_TO_STOP (Admin.OkToStop), which checks whether nodes can be stopped
 * safely.
 *
 * A check uses only shardhost reports that were produced after the request arrived. While any check
 * is pending, the gateway polls the shardhosts frequently and requests that they probe their
 * network links, and that a quorum confirms each of their leaders. A check succeeds as soon as the
 * reports show that every shard would keep its quorum, and fails if they do not show this before
 * the timeout.
 *
 * All functions must be called on the event loop thread. */

#include "services/gateway/auth/authorizer.h"
#include "common/registry/health_reports.h"

struct ok_to_stop;

struct ok_to_stop_options {
    /* These pointers are borrowed until ok_to_stop_close. */
    struct gateway_authorizer *authorizer;
    const struct nk_health_reports *reports;

    /* How long a check waits for shardhost reports before it responds that it is unsafe to stop the
     * nodes. */
    uint64_t timeout_us;

    /* The minimum time between two evaluations of one check. */
    uint64_t interval_us;

    /* Called exactly once with the response to each request that is not canceled. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void ok_to_stop_open(const struct ok_to_stop_options *options, struct ok_to_stop **out_checks);

/* Releases the module. No check may be pending. */
void ok_to_stop_close(struct ok_to_stop **checks);

/* Starts a check. The request fails immediately if it is unauthorized or malformed, or with NK_BUSY
 * if too many checks are pending. */
void ok_to_stop_accept(struct ok_to_stop *checks, struct gateway_request *request, uint64_t now_us);

/* Drops a canceled request, unless it has already completed. */
void ok_to_stop_cancel(struct ok_to_stop *checks, struct gateway_request *request);

/* Fails every pending check with NK_UNAVAILABLE, because the gateway is shutting down. */
void ok_to_stop_abort_all(struct ok_to_stop *checks);

bool ok_to_stop_pending(const struct ok_to_stop *checks);

/* If a check is pending, makes `request` probe the links and name the nodes of the newest check.
 * The request borrows the names until that check completes. */
void ok_to_stop_prepare_poll(const struct ok_to_stop *checks,
                             Norikv__Internal__V1__ReportRequest *request);

/* Evaluates the checks that are due. Returns the time of the next evaluation, or UINT64_MAX if no
 * check is pending. */
uint64_t ok_to_stop_tick(struct ok_to_stop *checks, uint64_t now_us);
