#pragma once

/* The dispatcher validates a request, sends it to a replica of its shard, retries it when that is
 * safe, and completes it exactly once. A request moves through these states:
 *
 *   accept -> waiting <-> queued -> sent -> complete
 *                ^           ^        |
 *                +-- retry --+--------+
 *
 * A waiting request has a retry timer in the in-flight table. The RPC client holds the queued and
 * the sent requests. A retry skips the wait if another node may have become the leader. All
 * functions must be called on the event loop thread unless noted otherwise. */

#include "common/cluster/rpc_client.h"
#include "common/observe/observe.h"
#include "services/gateway/auth/authorizer.h"
#include "services/gateway/request/validation.h"
#include "services/gateway/routing/router.h"

struct gateway_dispatcher_options {
    /* These pointers are borrowed until the dispatcher is closed. `metrics` must not be rendered
     * after the dispatcher is closed. */
    const struct nk_env *env;
    struct nk_registry *metrics;
    const char *node_id;
    uint32_t total_shards;
    struct gateway_limits limits;
    struct nk_rpc_timeouts timeouts;

    /* The timeout of requests that have no deadline. */
    uint64_t request_timeout_us;

    /* The maximum number of requests in flight, and the maximum total size of their messages. */
    size_t inflight_max;
    size_t inflight_bytes_max;

    /* If the authorizer is NULL, every request is allowed. */
    struct gateway_authorizer *authorizer;

    /* Called exactly once when a request has completed and left the dispatcher. The callback must
     * not call into the dispatcher. */
    void (*completed)(void *ctx, struct gateway_request *request);

    /* Called with a packed ShardPositions message from a node. The message has not been validated
     * and is valid only during the call. */
    void (*positions)(void *ctx, const char *node_id, struct nk_bytes message);
    void *ctx;
};

struct gateway_dispatcher;

void gateway_dispatcher_open(const struct gateway_dispatcher_options *options,
                             struct gateway_dispatcher **out_dispatcher);

/* Fails all remaining requests and frees the dispatcher. */
void gateway_dispatcher_close(struct gateway_dispatcher **dispatcher);

/* Accepts a request, which is borrowed until it completes or is canceled. If the request is
 * rejected, `completed` is called before this function returns. */
void gateway_dispatcher_accept(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request, uint64_t now_us);

/* Drops a canceled request and notifies its shardhost, without calling `completed`. Does nothing if
 * the request has already completed. */
void gateway_dispatcher_cancel(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request);

/* Updates the routes and links after a change of the cluster state. */
void gateway_dispatcher_update_cluster(struct gateway_dispatcher *dispatcher,
                                       const struct nk_cluster *cluster, uint64_t now_us);

/* Handles an untrusted ShardReplies message from a shardhost. Returns false if the message cannot
 * be decoded. */
bool gateway_dispatcher_receive(struct gateway_dispatcher *dispatcher, nk_peer from,
                                struct nk_bytes message, uint64_t now_us);

/* Fails expired requests, retries the requests that are due, and sends the queued batches. Returns
 * the time of the next tick, or UINT64_MAX if no timer is pending. */
uint64_t gateway_dispatcher_tick(struct gateway_dispatcher *dispatcher, uint64_t now_us);

/* Requests ShardPositions from the shardhosts. `message` is a packed ReportRequest. */
void gateway_dispatcher_request_positions(struct gateway_dispatcher *dispatcher,
                                          struct nk_bytes message, uint64_t now_us);

/* Stops sending requests. Requests that were already sent can still receive their replies. */
void gateway_dispatcher_stop(struct gateway_dispatcher *dispatcher);

/* Fails all requests in flight as if their deadlines had passed. */
void gateway_dispatcher_abort_all(struct gateway_dispatcher *dispatcher);

/* Sets the error of a request that was submitted during shutdown. Thread-safe. */
void gateway_dispatcher_reject_stopping(struct gateway_request *request);

/* Logs an internal error under a new ID, and appends a message for the client to `text`. The
 * message contains the ID but not the details. */
void gateway_dispatcher_fault(struct gateway_dispatcher *dispatcher, enum nk_err err,
                              const char *detail, struct nk_text *text);

/* These functions return the routing table and the RPC client, both of which the dispatcher
 * owns. */
const struct gateway_router *gateway_dispatcher_router(const struct gateway_dispatcher *dispatcher);
const struct nk_rpc_client *gateway_dispatcher_rpc(const struct gateway_dispatcher *dispatcher);

/* These functions return the number of requests in flight and the total size of their messages. */
size_t gateway_dispatcher_inflight_count(const struct gateway_dispatcher *dispatcher);
size_t gateway_dispatcher_inflight_bytes(const struct gateway_dispatcher *dispatcher);
