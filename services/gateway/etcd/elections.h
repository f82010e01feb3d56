#pragma once

/* Serves the requests whose handler is GATEWAY_HANDLER_ELECTIONS, which are the methods of etcd's
 * Lock and Election services. A lock is an election without values. README.md describes the design.
 * All functions must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"
#include "services/gateway/etcd/watches.h"

struct etcd_elections {
    /* The owner sets the fields in this group. The pointers are borrowed. Requests complete through
     * calls->completed. */
    struct etcd_calls *calls;
    struct etcd_watches *watches;

    /* Returns a request for which etcd_elections_cancel has returned false. It receives
     * calls->ctx. */
    void (*released)(void *ctx, struct gateway_request *request);

    struct nk_counter wakeup_count;
};

/* Registers the metrics. `registry` must not be rendered after `elections` is freed. */
void etcd_elections_init(struct etcd_elections *elections, struct nk_registry *registry);

/* Accepts a request as etcd_calls_accept does. Lock, Campaign and Observe have no deadline, because
 * their clients cancel them. Observe sends its responses to `request->stream`, and completes only
 * with an error. */
void etcd_elections_accept(struct etcd_elections *elections, struct gateway_request *request);

/* Cancels a request. Returns false if the request remains borrowed until `released`, because it
 * must first leave its queue. */
[[nodiscard]] bool etcd_elections_cancel(struct gateway_request *request);
