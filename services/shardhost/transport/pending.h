#pragma once

/* Tracks waiting requests. The table accounts for their memory and indexes them by caller, so that
 * they can be canceled. All functions must be called on the event loop thread. */

#include "common/base/heap.h"
#include "common/base/list.h"
#include "services/shardhost/engine/kv/kv.h"
#include "services/shardhost/engine/raft/raft.h"
#include "services/shardhost/transport/replies.h"

struct replica;

/* The number of a group of waiting requests, and the size of their copies. */
struct pending_total {
    size_t count;
    size_t bytes;

    /* The total of a larger group that includes this one, or NULL. */
    struct pending_total *parent;
};

/* A get, write or probe received from a gateway. */
struct request {
    struct caller caller;
    struct replica *replica;
    Norikv__Internal__V1__ShardOp op;
    uint64_t received_us;
    uint64_t deadline_us;

    /* The packed client request. It is empty once a write has been proposed. */
    struct nk_bytes bytes;

    /* Set for a get whose read index has been applied, so that only the value remains to be
     * read. */
    bool read_index_applied;

    /* Set for a write once the blocks needed to apply it have been prefetched. */
    bool blocks_prefetched;

    /* Set for the renewal of a lease while it waits like a read, without a log entry. */
    bool is_memory_renewal;

    /* Has bit i set if the request has waited for resource i of scheduler.h. */
    unsigned awaited_resources;

    /* The total to which a waiting copy of the request is added, or NULL. */
    struct pending_total *total;
    struct keyspace_outline outline;
};

/* Returns the name of the request's tenant, which is empty for the native API. */
static inline struct nk_bytes request_tenant(const struct request *request)
{
    return keyspace_outline_name(&request->outline);
}

static inline bool request_is_renewal(const struct request *request)
{
    return request->outline.command == KEYSPACE_COMMAND(RENEW_LEASE);
}

static inline bool request_has_awaited(const struct request *request, unsigned resource)
{
    return (request->awaited_resources >> resource & 1) != 0;
}

static inline bool request_is_for_keyspace(const struct request *request)
{
    return request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_READ ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_POLL;
}

static inline bool request_is_write(const struct request *request)
{
    return request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_INCREMENT ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN ||
           (request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_WRITE &&
            !request->is_memory_renewal) ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_ACCEPT ||
           request->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE;
}

/* A wait list that counts its requests and their bytes. Other modules may read the fields, but only
 * pending.c writes them. */
struct pending_queue {
    struct nk_list list;
    size_t count;
    size_t bytes;
};

/* The requests of a tenant that wait for one resource (replica/scheduler.h). */
struct pending_lane {
    struct pending_queue queue;

    /* The lane is linked into a fair queue at least while it has requests. */
    struct nk_list turn;
};

/* A waiting request. It is in at most one wait list at a time, through `link`. The replica sets the
 * fields that describe the wait condition, from `index` to `read_started_us`. Only pending.c writes
 * the links and the other bookkeeping fields. */
struct pending {
    /* The request's bytes point into `copy`. */
    struct request request;
    struct nk_list link;

    /* The queue that contains the request, or NULL if the request is not in a pending_queue. */
    struct pending_queue *queue;

    /* Links the request into the hash table while it can be canceled (pending_wait). */
    struct nk_list same_bucket;

    /* The index of the entry that must be applied before the request completes. */
    raft_index index;

    /* For a write, the term of that entry. */
    raft_term term;

    /* For a held poll, the monotonic time at which it is resumed, and kv_keyspace_bit of its
     * keyspace. The bit is cleared when the keyspace changes. */
    uint64_t resume_us;
    uint64_t keyspace_bit;

    /* For a request that waits for a deletion, the ID of its keyspace. The write that has started
     * the deletion also has its packed, incomplete response (pending_keep_response). */
    uint64_t keyspace_id;
    struct nk_buf response;

    /* For a get, the read index that Raft is confirming. */
    struct raft_read read;

    /* When the read index was requested. */
    uint64_t read_started_us;

    /* The pointer that pending_free sets to NULL (pending_clear_on_free), or NULL. */
    struct pending **reference;

    /* The node in table->deferred, and whether the request waits for disk space. */
    struct nk_heap_node defer;
    bool awaits_space;

    uint8_t copy[];
};

/* The number of buckets must be a power of two. */
#define PENDING_BUCKETS ((size_t)8192)

struct pending_table {
    /* The number of waiting requests and the total size of their copies. */
    size_t count;
    size_t bytes;

    /* The requests that wait for disk space or in the queues of the tenants, ordered by the time
     * at which they will be rejected. */
    struct nk_heap deferred;
    struct nk_list buckets[PENDING_BUCKETS];
};

void pending_open(struct pending_table *table);

/* Releases the table, which must be empty. */
void pending_close(struct pending_table *table);

/* Copies the request with its bytes. */
struct pending *pending_new(struct pending_table *table, const struct request *request);
void pending_free(struct pending_table *table, struct pending **pending);

/* Stores a copy of `response` in the request, and accounts for it like the request's bytes. */
void pending_keep_response(struct pending_table *table, struct pending *pending,
                           const ProtobufCMessage *response);

/* Inserts a request into a wait list before `next`, and makes it cancelable. Pass the list head to
 * append. pending_resume reverses both steps. */
void pending_wait(struct pending_table *table, struct nk_list *next, struct pending *pending);
void pending_resume(struct pending *pending);

void pending_queue_init(struct pending_queue *queue);
void pending_lane_init(struct pending_lane *lane);

/* These functions add a request to the queue and make it cancelable, like pending_wait. */
void pending_queue_append(struct pending_table *table, struct pending_queue *queue,
                          struct pending *pending);
void pending_queue_prepend(struct pending_table *table, struct pending_queue *queue,
                           struct pending *pending);

/* Moves a request from its wait list, if any, to the position before `next`. This does not change
 * whether the request can be canceled. */
void pending_move(struct pending *pending, struct nk_list *next);

/* Makes pending_free set *reference to NULL, so that a job can detect that its request has expired
 * or was canceled. */
void pending_clear_on_free(struct pending *pending, struct pending **reference);

/* Adds a request to table->deferred. A read is to be rejected at its deadline, and a write when
 * only a quarter of its timeout remains, because committing also takes time. */
void pending_set_reject_time(struct pending_table *table, struct pending *pending);

/* Returns the cancelable request of `caller`, or NULL. */
struct pending *pending_find(struct pending_table *table, struct caller caller);

/* Returns the first request in a list, or NULL if the list is empty. */
struct pending *pending_first(const struct nk_list *list);

/* Drops the requests whose deadlines have passed. No response is sent, because the gateway enforces
 * the deadline itself. */
void pending_expire(struct pending_table *table, struct nk_list *list, uint64_t now_us);
