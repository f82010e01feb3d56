#pragma once

/* Requests to shardhosts and admin processes (shard.proto) that may be carried out any number of
 * times.  A call finds its process, and is repeated until it has an answer or its patience ends.
 * Each is a frame of its own: this is for hundreds of calls, not for the requests of clients.  Loop
 * thread. */

#include "common/base/list.h"
#include "common/service/member.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"

enum nk_callee {
    NK_CALLEE_LEADER,    /* of the shard */
    NK_CALLEE_SHARDHOST, /* of the node */
    NK_CALLEE_ADMIN,     /* of the node */
    NK_CALLEE_ACTIVE_ADMIN,
};

struct nk_call {
    /* Set by the caller, who keeps the call in place until `done` or nk_call_cancel. */
    enum nk_callee callee;
    char node_id[NK_NODE_ID_BYTES_MAX + 1];
    uint32_t shard;
    Norikv__Internal__V1__ShardOp op;
    struct nk_bytes request; /* borrowed as long */
    uint64_t patience_us;    /* UINT64_MAX: for ever */
    bool polls;              /* the patience begins anew with each answer NK_WOULD_BLOCK */

    /* May free the call, and begin or cancel others.  NK_UNAVAILABLE: the patience has ended, and
     * `text` has the last obstacle.  `text` and `response` are borrowed for the call. */
    void (*done)(struct nk_call *call, enum nk_err err, const char *text, struct nk_bytes response);

    /* Of calls.c. */
    struct nk_list link;
    uint64_t id;
    uint64_t heard_us; /* the patience counts from here */
    uint64_t due_us;   /* of the next attempt */
    uint32_t attempts;
    uint32_t timeouts;
    nk_peer peer;         /* that has the attempt; 0: none */
    uint64_t incarnation; /* of its process */
    uint64_t sent_us;
    char obstacle[128];
};

struct nk_calls;

/* Borrows both. */
void nk_calls_open(const struct nk_env *env, const struct nk_member *member,
                   struct nk_calls **out_calls);

/* Calls that are left end with NK_CANCELLED. */
void nk_calls_close(struct nk_calls **calls);
void nk_calls_abandon(struct nk_calls *calls); /* only that */

/* The call leaves with the next nk_calls_tick. */
void nk_call_begin(struct nk_calls *calls, struct nk_call *call);
void nk_call_cancel(struct nk_call *call); /* `done` is not called */

/* Offers a ShardReplies message.  False: it did not come over a link of these calls. */
bool nk_calls_receive(struct nk_calls *calls, nk_peer from, struct nk_bytes message);

/* Sends what is due; returns when it wants to be called again (nk_mono_us clock). */
uint64_t nk_calls_tick(struct nk_calls *calls);
