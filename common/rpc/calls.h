#pragma once

/* Idempotent calls to shardhosts and admin processes, built on the RPC client (rpc_client.h). A
 * call locates its callee through gossip, connects on demand, and is retried until it receives a
 * response or times out. All functions must be called on the event loop thread. */

#include "common/view/gossip_client.h"
#include "common/rpc/rpc_client.h"

enum nk_callee {
    /* The leader of `shard`. */
    NK_CALLEE_LEADER,
    /* The shardhost on `node_id`. */
    NK_CALLEE_SHARDHOST,
    /* The admin process on `node_id`. */
    NK_CALLEE_ADMIN,
    NK_CALLEE_ACTIVE_ADMIN,
};

struct nk_call {
    /* The caller sets the fields up to `done`. The struct must remain valid and must not move until
     * `done` is called or the call is canceled. */
    enum nk_callee callee;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint32_t shard;
    Norikv__Internal__V1__ShardOp op;

    /* Borrowed for the duration of the call. */
    struct nk_bytes request;

    /* The value of nk_rpc_request.token. */
    uint64_t token;

    /* The overall timeout, or UINT64_MAX to retry forever. */
    uint64_t timeout_us;

    /* If set, every NK_WOULD_BLOCK response restarts the timeout. */
    bool polls;

    /* Called on completion. It may free the call, and start or cancel other calls. On timeout,
     * `err` is NK_UNAVAILABLE and `text` is the last error. `text` and `response` are valid only
     * during the callback. */
    void (*done)(struct nk_call *call, enum nk_err err, const char *text, struct nk_bytes response);

    /* The remaining fields are private to calls.c. */
    struct nk_list link;
    struct nk_rpc_request attempt;

    /* The start of the overall timeout and of the current attempt. */
    uint64_t started_us;
    uint64_t attempt_started_us;

    /* The time of the next attempt. */
    uint64_t due_us;
    uint32_t attempts;
    uint32_t timeouts;
    char last_error[128];
};

struct nk_calls;

/* Creates a client. `context` and `gossip_client` are borrowed until nk_calls_close. */
void nk_calls_open(const struct nk_service_context *context,
                   const struct nk_gossip_client *gossip_client, struct nk_calls **out_calls);

/* Fails all pending calls with NK_CANCELLED and frees the client. */
void nk_calls_close(struct nk_calls **calls);

/* Fails all pending calls with NK_CANCELLED but leaves the client open. */
void nk_calls_cancel_all(struct nk_calls *calls);

/* Queues a call, which is sent by the next nk_calls_tick. */
void nk_call_begin(struct nk_calls *calls, struct nk_call *call);

/* Cancels a call without invoking its callback. */
void nk_call_cancel(struct nk_call *call);

/* Handles a ShardReplies message. Returns false if `from` is not a connection of this client. */
bool nk_calls_receive(struct nk_calls *calls, nk_peer from, struct nk_bytes message);

/* Sends the calls that are due. Returns the time of the next tick on the nk_mono_us clock. */
uint64_t nk_calls_tick(struct nk_calls *calls);
