#pragma once

/* Serves the requests whose handler is GATEWAY_HANDLER_ETCD: the unary methods of the etcd API, and
 * each message of its two streams. All functions must be called on the event loop thread. */

#include "common/base/prng.h"
#include "common/view/gossip_client.h"
#include "services/gateway/etcd/keyspace_client.h"

/* The keyspace of administrators, and of all clients in a cluster without users. */
#define ETCD_DEFAULT_KEYSPACE "default"

/* The owner sets all fields. The pointers are borrowed. */
struct etcd_calls {
    struct keyspace_client *client;
    struct gateway_authorizer *authorizer;
    struct nk_gossip_client *gossip_client;
    bool has_users;

    /* The size of the largest response. */
    size_t response_bytes_max;

    /* Generates lease IDs. */
    struct nk_prng prng;

    /* Called exactly once for each accepted request that is not canceled. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;
};

/* Accepts a request, which is borrowed until it completes or is canceled. `completed` may be called
 * before this function returns. */
void etcd_calls_accept(struct etcd_calls *calls, struct gateway_request *request);

/* Drops a canceled request without calling `completed`. Does nothing if it has completed. */
void etcd_calls_cancel(struct gateway_request *request);
