#pragma once

/* Forwards Admin calls to the active admin process, which validates them. All functions must be
 * called on the event loop thread. */

#include "common/rpc/calls.h"
#include "services/gateway/auth/authorizer.h"

struct admin_proxy;

struct admin_proxy_options {
    /* These objects are borrowed until admin_proxy_close. */
    struct gateway_authorizer *authorizer;
    struct nk_calls *calls;
    const struct nk_gossip_client *gossip_client;

    /* The timeout of requests that have no deadline. */
    uint64_t timeout_us;

    /* The seed for the tokens that the admin process uses to detect duplicate calls. */
    uint64_t random_seed;

    /* Called exactly once with the response to each request that is not canceled. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void admin_proxy_open(const struct admin_proxy_options *options, struct admin_proxy **out_proxy);

/* Frees the proxy and sets *proxy to NULL. No call may be in progress. */
void admin_proxy_close(struct admin_proxy **proxy);

/* Forwards a request to the admin process. The request fails immediately if it is unauthorized or
 * too large. It fails with NK_BUSY if too many calls are in progress. */
void admin_proxy_accept(struct admin_proxy *proxy, struct gateway_request *request,
                        uint64_t now_us);

/* Calls a method of the admin process on behalf of a request that has been authorized. The
 * parameters are copied. */
void admin_proxy_forward(struct admin_proxy *proxy, struct gateway_request *request,
                         const char *method, struct nk_bytes parameters, uint64_t now_us);

/* Drops a canceled request, unless it has already completed. An operation that the request started
 * continues to run. */
void admin_proxy_cancel(struct gateway_request *request);
