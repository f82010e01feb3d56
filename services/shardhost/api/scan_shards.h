#pragma once

/* The set of shards that one scan request reads, and their snapshots.
 *
 * Each shard must satisfy the rules in read.h before it is read. A scan waits for hundreds of
 * shards at once, so it does not enter their wait lists. Instead, the caller polls the set in every
 * tick. A shard that this host cannot serve is excluded from the set. If that is the first shard,
 * the whole request fails (proto/norikv/internal/v1/scan.proto).
 *
 * The set refers to replicas by shard ID, and pins them only while it holds their snapshots. All
 * functions must be called on the event loop thread. */

#include "services/shardhost/api/read.h"
#include "services/shardhost/replica/scan_snapshots.h"

struct scan_shards;

/* How a page relates to the other pages of its scan. */
enum scan_snapshot_use {
    /* The page reads the current state. */
    SCAN_SNAPSHOT_NONE,
    /* The page reads the current state, which is retained if more pages follow. */
    SCAN_SNAPSHOT_RETAIN,
    /* The page reads the state that the first page has retained. */
    SCAN_SNAPSHOT_RESUME,
};

struct scan_shards_options {
    enum nk_consistency mode;

    /* The arrival time of the request. */
    uint64_t received_us;

    /* Unless this is SCAN_SNAPSHOT_NONE, the set has one shard, and `user` owns the snapshot. Only
     * SCAN_SNAPSHOT_RESUME uses `point`. */
    enum scan_snapshot_use snapshot_use;
    uint64_t user;
    struct scan_point point;
};

/* Creates the set and requests the read indexes that the options require. `ids` is copied, and
 * must list at least one data shard. */
void scan_shards_open(struct host *host, const uint32_t *ids, size_t count,
                      const struct scan_shards_options *options, struct scan_shards **out_set);

/* Frees the set, which must not hold snapshots. */
void scan_shards_close(struct scan_shards **set);

/* Returns true if every shard is either ready to be read or excluded. */
bool scan_shards_poll(struct scan_shards *set);

/* Adds each shard that is still included to `merge`, which takes a snapshot unless the shard is
 * found to have no key in the range. scan_shards_poll must have returned true. */
void scan_shards_acquire(struct scan_shards *set, struct kv_scan *merge);

/* Releases the snapshots after a merge that ended with `err`. Returns false if the merge must be
 * repeated, because a shard could not be read or a key's expiration must be replicated first. In
 * that case, the caller polls the set again. */
bool scan_shards_release(struct scan_shards *set, struct kv_scan *merge, enum nk_err err);

/* Returns the point at which the later pages must be read. It is valid after a merge with
 * SCAN_SNAPSHOT_RETAIN that has not reached the end of the range. */
struct scan_point scan_shards_point(const struct scan_shards *set);

/* Writes the IDs of the included shards to `out_ids`, and returns their count. */
size_t scan_shards_included(const struct scan_shards *set, uint32_t *out_ids);

/* If the first shard has been excluded, rejects the request of `caller` and returns true. */
bool scan_shards_reject_if_failed(const struct scan_shards *set, struct caller caller);
