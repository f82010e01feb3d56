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

#include "common/base/arena.h"
#include "common/base/prng.h"
#include "common/observe/observe.h"
#include "services/gateway/auth/authorizer.h"
#include "services/gateway/request/validation.h"
#include "services/gateway/routing/inflight.h"
#include "services/gateway/routing/retry.h"
#include "services/gateway/routing/router.h"

struct gateway_dispatcher_options {
    /* The environment and this node's ID are borrowed until deinit. */
    const struct nk_env *env;
    const char *node_id;
    uint32_t total_shards;
    struct gateway_limits limits;
    struct nk_rpc_timeouts timeouts;

    /* The timeout of requests that have no deadline. */
    uint64_t request_timeout_us;

    /* The maximum number of requests in flight, and the maximum total size of their messages. */
    size_t inflight_max;
    size_t inflight_bytes_max;

    /* The authorizer is borrowed until deinit. If it is NULL, every request is allowed. */
    struct gateway_authorizer *access;

    /* Called exactly once when a request has completed and left the dispatcher. The callback must
     * not call into the dispatcher. */
    void (*ended)(void *ctx, struct gateway_request *request);

    /* Called with a packed ShardPositions message from a node. The message has not been validated
     * and is valid only during the call. */
    void (*positions)(void *ctx, const char *node_id, struct nk_bytes message);
    void *ctx;
};

/* Only dispatcher.c writes the fields. The struct must not move after init. */
struct gateway_dispatcher {
    struct gateway_dispatcher_options options;
    struct gateway_router router;
    struct gateway_inflight inflight;

    /* The target numbers of the client are the router's node numbers. */
    struct nk_rpc_client *rpc;

    /* Holds the most recently decoded request. */
    struct nk_arena arena;

    /* Generates the IDs of internal errors. */
    struct nk_prng prng;

    /* The time that was passed to the most recent call. */
    uint64_t now_us;
    struct nk_counter retries;

    /* Counts the times that a responsive link timed out or lost a frame. */
    struct nk_counter losses;

    /* The effects of the frame that is being received. */
    bool node_reconnected;
    bool leaders_announced;

    /* The time of the first leader change whose outstanding requests have not been redirected yet,
     * or 0 if there is no such change. */
    uint64_t leader_changed_us;
    bool stopping;
};

void gateway_dispatcher_init(struct gateway_dispatcher *dispatcher,
                             const struct gateway_dispatcher_options *options);

/* Fails all remaining requests and releases the dispatcher. */
void gateway_dispatcher_deinit(struct gateway_dispatcher *dispatcher);

/* Takes over a request. If the request is rejected, `ended` is called before this function
 * returns. */
void gateway_dispatcher_accept(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request, uint64_t now_us);

/* Drops a canceled request and notifies its shardhost, without calling `ended`. Does nothing if the
 * request has already completed. */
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
