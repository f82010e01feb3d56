#pragma once

/* Deletes the data that a reset (store_reset.h) has moved to `lost/`.
 *
 * The directory is deleted when every shard is fully replicated again and has passed a release
 * check (replica/release_check.h), and the data of the store's new replicas has been compared. If
 * its space is needed earlier, the tables are released shard by shard, each after a release check.
 * The old log contains entries of all shards, so it is released last, and requires a check of every
 * shard. All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

#define LOST_DIRECTORY "lost"

void lost_data_open(struct host *host);
void lost_data_close(struct host *host);

/* Lists the contents of the directory. This blocks on the disk, so call it only during startup. */
void lost_data_load(struct host *host);

/* Starts the deletions that are needed and safe. Call it once per second. */
void lost_data_tick(struct host *host);

/* Returns the size of the tables and logs that remain. */
uint64_t lost_data_bytes(const struct host *host);

/* Appends the IDs of the shards whose tables remain to `out`, as uint32_t in ascending order. */
void lost_data_list_shards(const struct host *host, struct nk_buf *out);

/* Returns whether the host lacks space for a repair or for writes, and the remaining data cannot be
 * released because its checks have failed. */
bool lost_data_awaits_operator(const struct host *host);

/* Deletes the whole directory with the next tick, without any check. */
void lost_data_force_release(struct host *host);
