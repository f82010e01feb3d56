#pragma once

/* The life of a request between its acceptance and its end: checked, routed, sent, retried where
 * that is safe, answered exactly once.  Knows no threads, no fronts and no membership.
 *
 *   accept -> WAITING <-> UNSENT -> SENT -> end          (states of the in-flight table)
 *                ^           ^        |
 *                +-- retry --+--------+
 *
 * A retry skips WAITING if another node may lead by now.
 *
 * Loop thread only. */

#include "common/base/arena.h"
#include "common/base/prng.h"
#include "common/observe/observe.h"
#include "services/gateway/auth/authorizer.h"
#include "services/gateway/request/validation.h"
#include "services/gateway/routing/links.h"
#include "services/gateway/routing/relays.h"
#include "services/gateway/routing/retry.h"

struct gateway_dispatcher_options {
    const struct nk_env *env; /* borrowed until deinit */
    const char *node_id;      /* our own; borrowed until deinit */
    uint32_t total_shards;
    struct gateway_limits limits;
    struct gateway_link_timeouts timeouts;
    uint64_t request_timeout_us; /* of requests that name no deadline */
    size_t inflight_max;         /* requests */
    size_t inflight_bytes_max;   /* their payloads */

    struct gateway_authorizer *access; /* borrowed until deinit; NULL: all requests are let in */

    /* The request has its answer and has left the dispatcher; called exactly once for each.  Must
     * not call back into the dispatcher. */
    void (*ended)(void *ctx, struct gateway_request *request);

    /* A packed ShardPositions of that node has come, borrowed for the call and not checked. */
    void (*positions)(void *ctx, const char *node_id, struct nk_bytes message);
    void *ctx;
};

struct gateway_dispatcher {
    struct gateway_dispatcher_options options;
    struct gateway_router router;
    struct gateway_inflight inflight;
    struct gateway_links links;
    struct gateway_relays *relays;
    struct nk_arena arena; /* of one received batch */
    struct nk_prng prng;   /* ids of internal errors */
    uint64_t now_us;       /* of the last call */
    struct nk_counter retries;
    struct nk_counter losses; /* of shardhosts: silent, or a frame was lost */
    uint64_t checked_us;      /* when the links were checked last */
    uint64_t check_us;        /* when they are to be checked next */
    uint64_t moved_us;        /* a leadership has moved since former_leaders; 0: none has */
    bool stopping;

    /* The result of gateway_links_remote_round_trip_us when the links were last checked. */
    uint64_t round_trip_us;
};

void gateway_dispatcher_init(struct gateway_dispatcher *dispatcher,
                             const struct gateway_dispatcher_options *options);

/* Stops and abandons first. */
void gateway_dispatcher_deinit(struct gateway_dispatcher *dispatcher);

void gateway_dispatcher_accept(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request, uint64_t now_us);

/* Drops a cancelled request, unless it has ended, and tells its shardhost.  `ended` is not
 * called. */
void gateway_dispatcher_cancel(struct gateway_dispatcher *dispatcher,
                               struct gateway_request *request);

/* The cluster's state has changed. */
void gateway_dispatcher_update_cluster(struct gateway_dispatcher *dispatcher,
                                       const struct nk_cluster *cluster, uint64_t now_us);

/* A ShardReplies message from a shardhost; not trusted.  False: it cannot be decoded. */
bool gateway_dispatcher_receive(struct gateway_dispatcher *dispatcher, nk_peer from,
                                struct nk_bytes message, uint64_t now_us);

/* Ends requests whose deadline has passed, retries those that are due, then sends the batches.
 * Returns when it has to be called again; UINT64_MAX: no time is set. */
uint64_t gateway_dispatcher_tick(struct gateway_dispatcher *dispatcher, uint64_t now_us);

/* From here on nothing new is sent; what a shardhost has may still be answered. */
void gateway_dispatcher_stop(struct gateway_dispatcher *dispatcher);

/* Ends all requests in flight as if their deadlines had passed. */
void gateway_dispatcher_abort_all(struct gateway_dispatcher *dispatcher);

/* Fills in the answer to a request that comes after a stop has begun.  Any thread. */
void gateway_dispatcher_reject_stopping(struct gateway_request *request);

/* Logs an internal error with a new id, and adds the message for the caller, with this id, to
 * `text`. */
void gateway_dispatcher_fault(struct gateway_dispatcher *dispatcher, enum nk_err err,
                              const char *detail, struct nk_text *text);
