#pragma once

/* Describes and deletes the data that a reset (store_reset.h) has moved to `lost/`.
 *
 * The directory is deleted when every shard is fully replicated again and has passed a release
 * check (repair/release_check.h), and the data of the store's new replicas has been compared. If
 * its space is needed earlier, the tables are released shard by shard, each after a release check.
 * The old log contains entries of all shards, so it is released last, and requires a check of every
 * shard.
 *
 * The directory `salvaged/` (salvage/README.md) has the same layout, but is deleted only on an
 * operator's request. All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

#define LOST_DIRECTORY     "lost"
#define SALVAGED_DIRECTORY "salvaged"

enum lost_data_kind {
    LOST_DATA_RESET,
    LOST_DATA_SALVAGED,
    LOST_DATA_KIND_COUNT,
};

/* How far the data of one shard reaches in both directories. A position is zero if there is no such
 * data, and has the highest values if the data could not be read. */
struct lost_extent {
    /* The last entry that a salvage would use in place of the current replica, and the last entry
     * of which any record exists. */
    struct lsm_sequence usable;
    struct lsm_sequence newest;
};

void lost_data_open(struct host *host);
void lost_data_close(struct host *host);

/* Reads the directories. This blocks on the disk, so call it only during startup. */
void lost_data_load(struct host *host);

/* Starts the deletions that are needed and safe. Call it once per second. */
void lost_data_tick(struct host *host);

/* Returns the size of the tables and logs that remain. */
uint64_t lost_data_bytes(const struct host *host, enum lost_data_kind kind);

/* Appends the IDs of the shards whose tables remain in lost/ to `out`, as uint32_t in ascending
 * order. */
void lost_data_list_shards(const struct host *host, struct nk_buf *out);

struct lost_extent lost_data_extent(const struct host *host, uint32_t shard);

/* Returns whether the host lacks space for a repair or for writes, and the data in lost/ cannot be
 * released because its checks have failed. */
bool lost_data_awaits_operator(const struct host *host);

/* Returns whether the directory is offered to the operator for deletion. While a shard is being
 * repaired, the directory may still be needed, so it is offered only if the host lacks space. It is
 * never offered while a shard has no leader, because a recovery may need it. */
bool lost_data_is_releasable(const struct host *host, enum lost_data_kind kind);

/* Returns the size of the data in lost/ unless it is offered for deletion or being deleted, plus
 * the size of the data in salvaged/ until the cluster has admitted this store. */
uint64_t lost_data_needed_bytes(const struct host *host);

/* Deletes the whole directory with the next tick, without any check. */
void lost_data_force_release(struct host *host, enum lost_data_kind kind);
