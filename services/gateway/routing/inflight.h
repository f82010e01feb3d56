#pragma once

/* The in-flight table: every request that was accepted and not answered.
 *
 * Count and bytes of payload are bounded; a request beyond either is refused at once.  The
 * gateway's own probe has a reserved entry, so a full table does not look like a failure of shard
 * 0.  The id of an entry has its slot and the slot's generation, so a late answer to a request that
 * is gone never matches the next request in its slot.
 *
 * Loop thread only. */

#include "common/base/heap.h"
#include "common/base/list.h"
#include "services/gateway/request/request.h"

enum gateway_entry_state {
    GATEWAY_ENTRY_FREE = 0,
    GATEWAY_ENTRY_WAITING, /* no shardhost to send it to, or a pause before a retry */
    GATEWAY_ENTRY_UNSENT,  /* in a link's list, leaves with the next flush */
    GATEWAY_ENTRY_SENT,    /* handed to the shardhost, no answer yet */
};

struct gateway_entry {
    struct nk_heap_node deadline; /* order: when the caller's time is over */
    struct nk_heap_node retry;    /* order: when to try again; inside only while WAITING */
    struct nk_list place;         /* UNSENT, SENT: in a list of link `target`; FREE: in `unused` */
    enum gateway_entry_state state;
    struct gateway_request *request; /* NULL while FREE */
    uint64_t id;
    uint64_t accepted_us;
    uint32_t shard;
    uint32_t target;        /* UNSENT, SENT: number of the link */
    uint32_t hint;          /* the leader that a refusal named last; GATEWAY_NODE_NONE: none */
    uint32_t attempt_count; /* retries so far, also when no node was known to send to */
    enum nk_err last_err;   /* of the last refusal; NK_OK: none yet */
    bool has_idempotency_key;
    bool any_replica; /* a get that a follower may answer */
    bool maybe_done;  /* a write whose earlier attempt was lost: it may have had its effect */
};

struct gateway_inflight {
    struct gateway_entry *entries; /* capacity + 1: one is for the probe */
    size_t capacity;
    size_t count; /* includes the probe */
    bool has_probe;
    size_t bytes;
    size_t bytes_max;
    struct nk_list unused;
    struct nk_heap deadlines;
    struct nk_heap retries;
};

void gateway_inflight_init(struct gateway_inflight *inflight, size_t count_max, size_t bytes_max);
void gateway_inflight_deinit(struct gateway_inflight *inflight); /* must be empty */

/* Adds a request; its entry is WAITING, without a time for a retry.  At most one request is a probe
 * (asserted).  NK_BUSY: the table is full. */
NK_MUST_CHECK
enum nk_err gateway_inflight_add(struct gateway_inflight *inflight, struct gateway_request *request,
                                 uint64_t deadline_us, struct gateway_entry **out_entry);

/* The entry with this id; NULL: gone, or never was. */
struct gateway_entry *gateway_inflight_find(struct gateway_inflight *inflight, uint64_t id);

/* Frees the entry, and removes it from its list and heaps.  Its id is void from here on. */
void gateway_inflight_remove(struct gateway_inflight *inflight, struct gateway_entry *entry);

/* Makes the entry WAITING until `retry_us`. */
void gateway_inflight_wait(struct gateway_inflight *inflight, struct gateway_entry *entry,
                           uint64_t retry_us);

/* Moves the deadline of the entry. */
void gateway_inflight_set_deadline(struct gateway_inflight *inflight, struct gateway_entry *entry,
                                   uint64_t deadline_us);

/* Makes the entry UNSENT or SENT, and appends it to `list`. */
void gateway_inflight_move(struct gateway_inflight *inflight, struct gateway_entry *entry,
                           enum gateway_entry_state state, struct nk_list *list);

/* The first entry whose deadline has passed, or whose retry is due; NULL: none. */
struct gateway_entry *gateway_inflight_expired(struct gateway_inflight *inflight, uint64_t now_us);
struct gateway_entry *gateway_inflight_due(struct gateway_inflight *inflight, uint64_t now_us);

/* The earliest of all deadlines and retries; UINT64_MAX: none. */
uint64_t gateway_inflight_next_us(const struct gateway_inflight *inflight);
