#pragma once

/* Serves the requests whose handler is GATEWAY_HANDLER_ETCD: the unary methods of the etcd API,
 * each message of its bidirectional streams, and each page of a RangeStream or a Snapshot. All
 * functions must be called on the event loop thread. */

#include "common/base/prng.h"
#include "common/view/gossip_client.h"
#include "services/gateway/etcd/keyspace_client.h"
#include "services/gateway/etcd/usage_meter.h"

/* Returns whether a method needs no credentials. Patroni lists the members before it authenticates,
 * and the HTTP port already shows the nodes to every client in /health. Thread-safe. */
static inline bool etcd_is_public(enum gateway_op op, bool is_http)
{
    return op == GATEWAY_OP_ETCD_AUTHENTICATE || (op == GATEWAY_OP_ETCD_MEMBER_LIST && is_http);
}

/* The owner sets all fields except for the metrics. The pointers are borrowed. */
struct etcd_calls {
    struct usage_meter *meter;
    struct keyspace_client *client;
    struct gateway_authorizer *authorizer;
    struct nk_gossip_client *gossip_client;

    /* Sends the changes of records (keyspace_change.h). */
    struct admin_proxy *admin;
    uint32_t total_shards;
    bool has_users;

    /* The size of the largest response. */
    size_t response_bytes_max;

    /* KeyspaceWrite.step_keys. */
    uint32_t step_keys;

    /* Generates lease IDs. */
    struct nk_prng prng;

    /* Called exactly once for each accepted request that is not canceled. */
    void (*completed)(void *ctx, struct gateway_request *request);
    void *ctx;

    struct nk_counter near_quota_count;
    struct nk_counter above_quota_count;
};

/* Adds the metrics to a registry, which must not be rendered after `calls` has been freed. */
void etcd_calls_register_metrics(struct etcd_calls *calls, struct nk_registry *registry);

/* Accepts a request, which is borrowed until it completes or is canceled. `completed` may be called
 * before this function returns. */
void etcd_calls_accept(struct etcd_calls *calls, struct gateway_request *request);

/* Starts a request that the gateway itself has made, and that completes through `step->done`. If
 * `is_persistent` is set, the request is repeated during outages.
 *
 * A write fails with NK_CONFLICT if `fence` does not hold. The fence may be NULL, and is borrowed
 * like the step. A persistent write with a fence is not repeated if its outcome is unknown. It
 * fails with NK_INTERRUPTED, and the caller may start it again. Below cluster version 0.13.0, the
 * fence is not sent, and that error is NK_TIMEOUT. */
void etcd_calls_start(struct etcd_calls *calls, struct gateway_request *step, bool is_persistent,
                      Norikv__Internal__V1__KeyspaceFence *fence);

/* Lets a step complete after its current attempt. Does nothing if it has completed. */
void etcd_calls_stop_retrying(struct gateway_request *step);

/* Drops a canceled request without calling `completed`. Does nothing if it has completed. */
void etcd_calls_cancel(struct gateway_request *request);
