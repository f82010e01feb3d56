#pragma once

/* Remembers across restarts the highest position of a missed write that the cluster view has shown
 * for each data shard (see replica_report_missed_write). A recovery needs these positions to
 * recognize an outdated survivor, and a power failure erases all cluster views.
 *
 * Each value "missed-writes/<number>" in meta/shardhost covers 1,024 shards. A corrupt value is
 * ignored. An outdated value remains valid, because a position that was once committed is a lower
 * bound forever, and a recovery or a restore continues in a higher term.
 *
 * The encoding is little-endian:
 *
 *   0    4       version, 1
 *   4    16384   the term and the index for each shard, or zeros
 *   ..   4       CRC-32C of the preceding bytes
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/host/host.h"

void missed_writes_open(struct host *host);
void missed_writes_close(struct host *host);

/* Reads the saved positions. This blocks on the disk, so call it only during startup. */
void missed_writes_load(struct host *host);

/* Starts persisting the positions that have increased, and retries failed writes. Call it once per
 * second. */
void missed_writes_save(struct host *host);

/* Returns the highest position that is saved or in the cluster view, or zeros if there is none.
 * `shard` must be less than host->shard_count. */
struct lsm_sequence missed_writes_position(const struct host *host, uint32_t shard);
