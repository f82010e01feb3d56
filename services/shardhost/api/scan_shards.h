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

struct scan_shards;

/* Creates the set and requests the read indexes that `mode` requires. `ids` is copied, and must
 * list at least one data shard. `received_us` is the arrival time of the request. */
void scan_shards_open(struct host *host, const uint32_t *ids, size_t count,
                      enum nk_consistency mode, uint64_t received_us, struct scan_shards **out_set);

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

/* Writes the IDs of the included shards to `out_ids`, and returns their count. */
size_t scan_shards_included(const struct scan_shards *set, uint32_t *out_ids);

/* If the first shard has been excluded, rejects the request of `caller` and returns true. */
bool scan_shards_reject_if_failed(const struct scan_shards *set, struct caller caller);
