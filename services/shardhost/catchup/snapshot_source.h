#pragma once

/* Takes and serves the checkpoints that followers and backups read. A checkpoint pins the current
 * tables of a replica while their files are fetched in chunks. It exists only in memory, so a
 * reader must start again with a new checkpoint after a restart.
 *
 * A replica has at most one checkpoint for its followers (snapshot_installer.h) and one for a
 * backup (api/backup_ops.h). All functions must be called on the event loop thread. */

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "services/shardhost/replica/replica.h"

void snapshot_source_open(struct host *host);
void snapshot_source_close(struct host *host);

/* Releases the replica's checkpoints. No job may be running. */
void snapshot_source_close_replica(struct replica *replica);

/* Releases idle checkpoints, because their tables use disk space. Also releases a backup's
 * checkpoint if the replica has stopped. Call it once per second. */
void snapshot_source_expire(struct host *host);

/* Release one checkpoint that pins obsolete tables, and return false if there is none. A follower
 * then receives a new checkpoint, and reuses the tables that have not changed. */
bool snapshot_source_yield_backup(struct host *host);
bool snapshot_source_yield_follower(struct host *host);

/* Returns NK_OK if a new checkpoint would contain all entries up to `index`. Otherwise, requests a
 * flush and returns NK_WOULD_BLOCK, or NK_NO_SPACE if the last flush failed because the disk was
 * full. */
enum nk_err snapshot_source_flush(struct replica *replica, raft_index index);

/* ---- Followers ---- */

/* Takes the checkpoint that Raft has requested, and releases it when no follower needs it. */
void snapshot_source_run(struct replica *replica);

/* Returns whether a checkpoint has been waiting for its flush for a minute. The result remains true
 * until the flush finishes or the leadership ends, even if no follower needs the checkpoint. */
bool snapshot_source_flush_is_overdue(const struct replica *replica);

/* Returns whether the replica has a checkpoint for followers from which no chunk has been
 * requested yet. */
bool snapshot_source_awaits_fetch(const struct replica *replica);

/* Returns whether a follower has started to fetch the replica's checkpoint and still needs it. */
bool snapshot_source_is_sending(const struct replica *replica);

/* Handles a packed CheckpointRequest. The response is sent after a worker has read the chunk. */
void snapshot_source_serve(struct host *host, nk_peer from, struct nk_bytes request);

/* ---- Backups ---- */

/* Pins a checkpoint that contains the entries up to `index` for the admin operation `operation`,
 * replacing the checkpoint of any other backup. The call is idempotent. *out_tables is valid until
 * the next call to this module. Fails like snapshot_source_flush. */
enum nk_err snapshot_source_pin_backup(struct replica *replica, uint64_t operation,
                                       raft_index index, uint64_t *out_id,
                                       const struct lsm_checkpoint **out_tables);

/* Starts reading a chunk of a backup's checkpoint, or verifying a file, on a worker. On NK_OK, the
 * response is sent to `caller` when the worker has finished. Returns NK_INVALID or NK_BUSY, or, if
 * the checkpoint was released, NK_NO_SPACE if it has yielded and NK_NOT_FOUND otherwise. */
enum nk_err snapshot_source_read_backup(struct replica *replica, struct caller caller,
                                        const Norikv__Internal__V1__ReadCheckpointRequest *request);

/* Restarts the idle timeout of an operation's checkpoints. Reads do not restart it. */
void snapshot_source_renew_backup(struct host *host, uint64_t operation);

/* Releases an operation's checkpoint of `replica`, or all its checkpoints if `replica` is NULL. */
void snapshot_source_release_backup(struct host *host, uint64_t operation,
                                    const struct replica *replica);
