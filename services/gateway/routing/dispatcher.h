#pragma once

/* The dispatcher validates a request, sends it to a replica of its shard, retries it when that is
 * safe, and completes it exactly once. A request moves through these states:
 *
 *   accept -> waiting <-> queued -> sent -> complete
 *                ^           ^        |
 *                +-- retry --+--------+
 *
 * A waiting request has a retry timer in the in-flight table. The RPC client holds the queued and
 * the sent requests. A retry skips the wait if another node may have become the leader. A read
 * whose response was withheld waits for memory instead of waiting for a timer. All
 * functions must be called on the event loop thread unless noted otherwise. */

#include "common/rpc/rpc_client.h"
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

    /* The budget to which the charges of the requests belong. It is borrowed. */
    struct nk_budget *budget;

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

/* How the dispatcher selects the shardhost of an internal request. */
enum gateway_destination {
    /* The request goes to the shard that owns `key`, and is retried like a client's request. */
    GATEWAY_TO_KEY,

    /* The request goes to `shard`, and is retried like a client's request. */
    GATEWAY_TO_SHARD,

    /* The request is sent once to `node`. It fails with NK_UNAVAILABLE if the node is unreachable
     * or if the link fails or stops responding. The operation must be idempotent. */
    GATEWAY_TO_NODE,
};

/* A request that a module of the gateway submits as one part of a client's call. That module is
 * responsible for validation and authorization. */
struct gateway_internal_request {
    /* The owner sets `op`, `message`, `deadline_us` and `done`, and zeroes the private fields. The
     * dispatcher calls `done` instead of its `completed` callback, under the same rules. */
    struct gateway_request request;

    /* The client's request, to which the response of a read is charged, or NULL. The response is
     * expected to be one of `part_count` equal parts of the client's response. */
    struct gateway_request *parent;
    uint32_t part_count;
    enum gateway_destination destination;
    struct nk_bytes key;
    uint32_t shard;
    uint32_t node;
    bool has_idempotency_key;

    /* Set for a write that is attempted once even after gateway_dispatcher_stop. */
    bool is_cleanup;

    /* Set for a write that must not be executed after a later administrative call. */
    bool is_administrative;

    /* Set by gateway_dispatcher_stop_retrying. */
    bool is_last_attempt;

    /* Set for a read that a follower may serve. */
    bool any_replica;

    /* The ID of the only node that is expected to be able to serve a read, or NULL. It is borrowed.
     * The request waits for that node, and is routed to the shard's leader instead only if the node
     * is unknown, has rejected the request, or is unreachable and suspected by gossip. */
    const char *preferred_node;

    /* The size of the largest response that the shardhost may send, or 0 for no limit. Only a read
     * may have a limit. */
    uint32_t response_bytes_max;

    /* Called if the shardhost has withheld a response of `bytes` because of that limit. If the
     * callback returns true, the request is repeated with `bytes` as its limit. If it returns false
     * or is NULL, the request fails with NK_RESPONSE_FULL. It must not call into the dispatcher. */
    bool (*allow_response)(struct gateway_internal_request *internal, uint32_t bytes);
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

/* Accepts an internal request, which is borrowed until it completes or is canceled. Its `done`
 * callback may run before this function returns. */
void gateway_dispatcher_submit(struct gateway_dispatcher *dispatcher,
                               struct gateway_internal_request *internal, uint64_t now_us);

/* Drops a canceled request and notifies its shardhost, without completing it. Does nothing if
 * the request has already completed. */
void gateway_dispatcher_cancel(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request);

/* Fails an internal request at once unless it is awaiting a response, and in that case does not
 * send it again. A later submission of the struct is attempted only once too. */
void gateway_dispatcher_stop_retrying(struct gateway_dispatcher *dispatcher,
                                      struct gateway_internal_request *internal);

/* Returns the timeout of a request whose client has set no deadline. */
uint64_t gateway_dispatcher_default_timeout_us(const struct gateway_dispatcher *dispatcher);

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

/* Requests ShardPositions from one of the router's nodes. `message` is a packed ReportRequest. */
void gateway_dispatcher_request_positions(struct gateway_dispatcher *dispatcher, uint32_t node,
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

/* Adds `bytes` of partial results to the output of a batch or scan, until the request completes. It
 * may be called from a completion callback. */
void gateway_dispatcher_hold_result(struct gateway_request *request, size_t bytes);

/* Returns the number of requests in flight. */
size_t gateway_dispatcher_inflight_count(const struct gateway_dispatcher *dispatcher);
