#pragma once

/* The table of waiting requests: counts what they take, and finds one by its caller, who may cancel
 * it.  Loop thread. */

#include "common/base/heap.h"
#include "common/base/list.h"
#include "services/shardhost/raft/raft.h"
#include "services/shardhost/transport/replies.h"

struct replica;

/* A get, a write or a probe, as a gateway has sent it. */
struct request {
    struct caller caller;
    struct replica *replica;
    Norikv__Internal__V1__ShardOp op;
    uint64_t received_us;
    uint64_t deadline_us;
    struct nk_bytes bytes; /* the packed public request; empty for a write that has been proposed */
    bool at_read_point;    /* a get: it has its read point and needs only the value */
    bool blocks_fetched;   /* a write: the blocks that its apply looks at have been read */
};

static inline bool request_is_write(const struct request *request)
{
    return request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE;
}

/* A request that waits: in one list at a time, by `link`. */
struct pending {
    struct request request; /* with its own copy of the bytes */
    struct nk_list link;
    struct nk_list same_bucket; /* in the table, while it may be cancelled: see pending_wait */

    /* What it waits for. */
    raft_index index;           /* the entry to be applied */
    raft_term term;             /* a write: of that entry */
    struct raft_read read;      /* a get: the read point that raft confirms */
    uint64_t asked_us;          /* when it was asked for */
    struct pending **read_slot; /* the pointer of the table read, nulled by pending_free */
    struct nk_heap_node defer;  /* a deferred write: table->deferred */

    uint8_t copy[];
};

#define PENDING_BUCKETS ((size_t)8192) /* a power of two */

struct pending_table {
    size_t count;            /* requests that wait */
    size_t bytes;            /* of their copies */
    struct nk_heap deferred; /* deferred writes, by the time at which they are refused */
    struct nk_list buckets[PENDING_BUCKETS];

    /* How many of the waiting requests come from clients. */
    size_t client_count;
};

void pending_open(struct pending_table *table);
void pending_close(struct pending_table *table); /* it is empty */

/* Copies the request with its bytes. */
struct pending *pending_new(struct pending_table *table, const struct request *request);
void pending_free(struct pending_table *table, struct pending **pending);

/* Puts a request into a list, before `next` (the list itself: at its end), where its caller may
 * cancel it; and takes it out again. */
void pending_wait(struct pending_table *table, struct nk_list *next, struct pending *pending);
void pending_resume(struct pending *pending);

/* The request of `caller` that may be cancelled; NULL: there is none. */
struct pending *pending_find(struct pending_table *table, struct caller caller);

/* The first request of a list; NULL: the list is empty. */
struct pending *pending_first(const struct nk_list *list);

/* Drops what has waited past its deadline: the gateway has answered by its own clock. */
void pending_expire(struct pending_table *table, struct nk_list *list, uint64_t now_us);
