#pragma once

/* The in-flight table holds every request that has been accepted but has not completed.
 *
 * The table has no limit of its own, because the requests are charged to the budget. An entry's ID
 * combines its slot with a generation number, so a late reply never matches a newer request in the
 * same slot.
 *
 * All functions must be called on the event loop thread. */

#include "common/base/heap.h"
#include "common/rpc/rpc_client.h"
#include "services/gateway/request/request.h"

struct gateway_entry {
    /* The node in the heap of deadlines. */
    struct nk_heap_node deadline;

    /* The node in the heap of retry times. It is in the heap only while a retry is scheduled. */
    struct nk_heap_node retry;

    /* The dispatcher uses this link for its own lists. */
    struct nk_list place;

    struct gateway_request *request;

    /* The operation that is sent to the shardhost, which determines whether it may be resent. It
     * differs from the operation of the request only for a read-only transaction. */
    enum gateway_op op;

    /* The struct that contains `request`, or NULL unless the request is internal (dispatcher.h). */
    struct gateway_internal_request *internal;

    /* Holds the entry's ID and shard, and the state of the current attempt. */
    struct nk_rpc_request rpc;
    uint64_t accepted_us;

    /* For a read, the owner's limit on the response or 0, and the size for which memory has been
     * reserved after the response was withheld, or 0. */
    uint32_t response_bytes_max;
    uint32_t reserved_bytes;

    /* Whether the entry counts in gateway_output.read_count. */
    bool holds_output;

    /* The number of consecutive attempts for whose response the shardhost had no memory. */
    uint32_t withheld_count;

    /* The time at which the current attempt was assigned to a node. */
    uint64_t dispatched_us;

    /* The most recent leader hint from a shardhost, or GATEWAY_NODE_NONE. */
    uint32_t hint;

    /* The number of retries so far, including retries that found no reachable node. */
    uint32_t attempt_count;

    /* Set if an attempt was rejected or could not be sent. */
    bool rejected;

    /* Set if a shardhost has responded that the request must be retried elsewhere. */
    bool redirected;
    bool has_idempotency_key;

    /* Set for a read that a follower may serve. */
    bool any_replica;

    /* Set for a write if the outcome of an earlier attempt is unknown. */
    bool outcome_unknown;
};

static inline void gateway_entry_set_op(struct gateway_entry *entry, enum gateway_op op)
{
    entry->op = op;
    entry->rpc.op = gateway_operation_of(op)->shard_op;
}

struct gateway_inflight {
    size_t count;

    /* An array of `slot_count` slots, and the first of a list of the unused ones. */
    struct inflight_slot *slots;
    uint32_t slot_count;
    uint32_t unused_slot;
    struct nk_heap deadlines;
    struct nk_heap retries;
};

void gateway_inflight_init(struct gateway_inflight *inflight);

/* Releases the table, which must be empty. */
void gateway_inflight_deinit(struct gateway_inflight *inflight);

/* Adds a request without scheduling a retry. */
struct gateway_entry *gateway_inflight_add(struct gateway_inflight *inflight,
                                           struct gateway_request *request, uint64_t deadline_us);

/* Returns the entry in a slot below `slot_count`, or NULL if the slot is unused. */
struct gateway_entry *gateway_inflight_at(struct gateway_inflight *inflight, uint32_t slot);

/* Returns the entry with the given ID, or NULL if there is no such entry. */
struct gateway_entry *gateway_inflight_find(struct gateway_inflight *inflight, uint64_t id);

/* Removes an entry from the heaps and the RPC client, and frees it. Its ID becomes invalid. */
void gateway_inflight_remove(struct gateway_inflight *inflight, struct gateway_entry *entry);

/* Detaches an entry from the RPC client and schedules its retry for `retry_us`. */
void gateway_inflight_wait(struct gateway_inflight *inflight, struct gateway_entry *entry,
                           uint64_t retry_us);

void gateway_inflight_set_deadline(struct gateway_inflight *inflight, struct gateway_entry *entry,
                                   uint64_t deadline_us);

/* Cancels the retry of an entry if one is scheduled. */
void gateway_inflight_unschedule(struct gateway_inflight *inflight, struct gateway_entry *entry);

/* Returns the entry with the earliest deadline if that deadline has passed, or NULL otherwise. */
struct gateway_entry *gateway_inflight_expired(struct gateway_inflight *inflight, uint64_t now_us);

/* Returns the entry with the earliest retry time if that retry is due, or NULL otherwise. */
struct gateway_entry *gateway_inflight_due(struct gateway_inflight *inflight, uint64_t now_us);

/* Returns the earliest deadline or retry time, or UINT64_MAX if the table is empty. */
uint64_t gateway_inflight_next_us(const struct gateway_inflight *inflight);
