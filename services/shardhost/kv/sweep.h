#pragma once

/* Plans the commands that turn expired keys into KV_CHANGE_EXPIRE.
 *
 * Every write with a TTL adds a record to the shard's *expiration index*, which is ordered by
 * expiration time. A *sweep* is a command that removes a bounded number of those records and
 * reports the keys that have expired. The leader plans it from a snapshot on a worker, so that
 * applying it does not have to search the index.
 *
 * A write does not remove the index record of the value that it replaces, because it would have to
 * read that value first. Such a record is *obsolete*. It is removed without an event when it is
 * due, or earlier by a sweep that *prunes* the index.
 *
 * All functions must be called on the event loop thread, except for kv_sweep_plan. */

#include "services/shardhost/kv/kv.h"

/* The maximum number of index records that one sweep removes. */
#define KV_SWEEP_RECORDS_MAX ((size_t)1024)

/* The key of an index record. Records are numbered in the order in which they were added. */
struct kv_index_position {
    uint64_t expire_at_ms;
    uint64_t serial;
};

/* Returns the number of records in the expiration index. */
uint64_t kv_index_record_count(const struct kv *kv);

/* Returns the earliest expiration time of the index records that have been added since the last
 * call, or UINT64_MAX if no record has been added. */
uint64_t kv_index_take_earliest_ms(struct kv *kv);

enum kv_sweep_goal {
    /* Remove the records that are due. */
    KV_SWEEP_EXPIRE,
    /* Remove obsolete records, whether or not they are due. */
    KV_SWEEP_PRUNE,
};

struct kv_sweep {
    /* The caller sets these fields before kv_sweep_begin. `now_ms` is the current log time.
     * KV_SWEEP_PRUNE ignores the records before `start`. */
    enum kv_sweep_goal goal;
    uint64_t now_ms;
    struct kv_index_position start;

    /* kv_sweep_plan sets these fields. `request` is the request of a KV_OP_SWEEP command, whose
     * stamp must not be earlier than `now_ms`. It is empty if there is nothing to propose. */
    struct nk_buf request;
    size_t examined_count;
    size_t removed_count;

    /* The position at which the plan stopped, because the record there is not due or a limit was
     * reached. Its time is UINT64_MAX at the end of the index. */
    struct kv_index_position next;

    /* Whether a limit was reached before the goal, so that another sweep should follow. */
    bool has_more;

    /* The state of the shard at kv_sweep_begin. These fields are private. */
    struct kv_reader reader;
    uint64_t applied;
    uint64_t durable;
    uint64_t removed_total;
    struct kv_index_position cursor;
};

/* Takes a snapshot of the shard. The caller must release it with kv_sweep_end, which also frees
 * `request`. */
void kv_sweep_begin(struct kv *kv, struct kv_sweep *sweep);
void kv_sweep_end(struct kv_sweep *sweep);

/* Reads a bounded part of the index and of the keys that it names. The planned command has no
 * effect, and yields NK_CONFLICT, if another sweep has removed records since the snapshot.
 *
 * Returns NK_BUSY if the process is out of file descriptors or kernel memory, or NK_CORRUPT or
 * NK_IO. Blocks on disk I/O, and may be called on any thread. */
NK_MUST_CHECK enum nk_err kv_sweep_plan(struct kv_sweep *sweep);
