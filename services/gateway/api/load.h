#pragma once

/* Implements Admin.GetLoad and Admin.GetHotKeys. A call requests a report from every shardhost and
 * adds up the reports as they arrive. Nothing is collected between calls. All functions must be
 * called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "common/view/gossip_client.h"
#include "services/gateway/routing/dispatcher.h"

struct gateway_load;

struct gateway_load_options {
    /* These pointers are borrowed until gateway_load_close. The registry determines which nodes are
     * reported as missing. */
    struct gateway_dispatcher *dispatcher;
    struct gateway_authorizer *authorizer;
    const struct nk_gossip_client *gossip_client;
    const struct nk_cluster_registry *registry;
    uint32_t total_shards;

    /* Called exactly once with the response to each request that is not canceled. It must not call
     * into the dispatcher. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

void gateway_load_open(const struct gateway_load_options *options, struct gateway_load **out_load);

/* Releases the module. No call may be pending. */
void gateway_load_close(struct gateway_load **load);

/* Starts a call. The request fails immediately if it is unauthorized, or with NK_BUSY if too many
 * calls are pending. */
void gateway_load_accept(struct gateway_load *load, struct gateway_request *request,
                         uint64_t now_us);

/* Drops a canceled request, unless it has already completed. */
void gateway_load_cancel(struct gateway_request *request);
