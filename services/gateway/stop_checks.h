#pragma once

/* Serves GATEWAY_OP_OK_TO_STOP (Admin.OkToStop).
 *
 * A check counts only evidence from after its request arrived. While any check is pending, the
 * gateway polls the shardhosts rapidly and asks them to probe their links. A check succeeds as soon
 * as the evidence proves that every shard keeps its quorum, and it fails if the evidence does not
 * prove that within a time limit. All functions must be called on the event loop thread. */

#include "services/gateway/access.h"
#include "services/gateway/evidence.h"

struct stop_checks;

struct stop_checks_options {
    /* Both are borrowed until stop_checks_close. */
    struct gateway_access *access;
    const struct evidence *evidence;

    /* How long a check waits for evidence before it responds that the nodes must not stop. */
    uint64_t timeout_us;

    /* The minimum time between two evaluations of one check. */
    uint64_t interval_us;

    /* Called exactly once with the response to each request that is not withdrawn. */
    void (*ended)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void stop_checks_open(const struct stop_checks_options *options, struct stop_checks **out_checks);

/* Releases the module. No check may be pending. */
void stop_checks_close(struct stop_checks **checks);

/* Starts a check. An unauthorized or malformed request ends during the call, as does any request
 * while too many checks are pending (NK_BUSY). */
void stop_checks_accept(struct stop_checks *checks, struct gateway_request *request,
                        uint64_t now_us);

/* Drops a canceled request, unless it has already ended. */
void stop_checks_withdraw(struct stop_checks *checks, struct gateway_request *request);

/* Ends every pending check with NK_UNAVAILABLE, because the gateway is shutting down. */
void stop_checks_abandon(struct stop_checks *checks);

bool stop_checks_pending(const struct stop_checks *checks);

/* Evaluates the checks that are due. `upgrading` says whether any shardhost runs a release that
 * sends no reports. Returns the time of the next evaluation, or UINT64_MAX. */
uint64_t stop_checks_tick(struct stop_checks *checks, bool upgrading, uint64_t now_us);
