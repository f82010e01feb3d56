#pragma once

/* Requests with GATEWAY_OP_ADMIN: they go to the active admin process, which checks them.  Loop
 * thread. */

#include "common/base/prng.h"
#include "common/service/calls.h"
#include "services/gateway/auth/authorizer.h"

struct admin_proxy {
    struct gateway_authorizer *access;
    struct nk_calls *calls; /* the owner gives them frames and ticks, and closes them */
    uint64_t timeout_us;    /* of requests that name no deadline */
    struct nk_prng prng;
    size_t count;

    /* The request has its answer; called exactly once for each that is not withdrawn. */
    void (*ended)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void admin_proxy_accept(struct admin_proxy *admin, struct gateway_request *request,
                        uint64_t now_us);

/* Drops a cancelled request, unless it has ended.  An operation that it has begun goes on. */
void admin_proxy_cancel(struct gateway_request *request);
