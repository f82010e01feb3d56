#pragma once

/* Forwards Admin calls to the active admin process, which validates them. All
 * functions must be called on the event loop thread. */

#include "common/base/prng.h"
#include "common/service/calls.h"
#include "services/gateway/auth/authorizer.h"

struct admin_proxy {
    struct gateway_authorizer *access;

    /* The owner delivers frames and ticks to this client, and closes it. */
    struct nk_calls *calls;

    /* The timeout of requests that have no deadline. */
    uint64_t timeout_us;
    struct nk_prng prng;
    size_t count;

    /* Called exactly once with the response to each request that is not canceled. */
    void (*ended)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void admin_proxy_accept(struct admin_proxy *admin, struct gateway_request *request,
                        uint64_t now_us);

/* Drops a canceled request, unless it has already completed. An operation that the request started
 * continues to run. */
void admin_proxy_cancel(struct gateway_request *request);
