#pragma once

/* Serves Scan calls, each of which reads one page.
 *
 * The shards of a scan are grouped by the shardhost that is expected to serve them, and each group
 * becomes one internal request, called a part. The dispatcher routes and retries a part like a get
 * of its first shard. The shards that a response does not cover are grouped again. The page is
 * merged when every shard is covered, and the call fails as soon as any part fails.
 *
 * All functions must be called on the event loop thread. */

#include "services/gateway/routing/dispatcher.h"

struct gateway_scans_options {
    /* Both modules are borrowed. If the authorizer is NULL, every scan is allowed. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    uint32_t total_shards;

    /* Called exactly once for each accepted request that is not canceled. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

struct gateway_scans;

void gateway_scans_open(const struct gateway_scans_options *options,
                        struct gateway_scans **out_scans);

/* Frees the module. No scan may be in progress. */
void gateway_scans_close(struct gateway_scans **scans);

/* Accepts a GATEWAY_OP_SCAN request, which is borrowed until it completes or is canceled. If the
 * request is rejected, `completed` is called before this function returns. */
void gateway_scans_accept(struct gateway_scans *scans, struct gateway_request *request,
                          uint64_t now_us);

/* Drops a canceled request without calling `completed`. Does nothing if it has completed. */
void gateway_scans_cancel(struct gateway_request *request);

/* Processes the parts that the dispatcher has completed. It may submit further parts, so it must be
 * called before gateway_dispatcher_tick. */
void gateway_scans_tick(struct gateway_scans *scans, uint64_t now_us);

/* Returns 0 if gateway_scans_tick has work to do, and UINT64_MAX otherwise. */
uint64_t gateway_scans_next_us(const struct gateway_scans *scans);
