#pragma once

/* Fetches a snapshot from the leader's host and installs it on a follower. All functions must be
 * called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* While a fetch is making progress, the follower reports this to the leader at this interval. */
#define SNAPSHOT_PROGRESS_INTERVAL_US (5 * NK_US_PER_SEC)

/* Finds the partial snapshots left by a previous process, so that their transfers can resume. Call
 * it after all shards have been opened. May block on the disk. */
void snapshot_installer_recover(struct host *host);

/* Advances the transfer of the snapshot that Raft has requested, by fetching chunks, installing the
 * snapshot or cleaning up. */
void snapshot_installer_run(struct replica *replica);

/* Returns whether snapshot_installer_run must be called in every tick. A copy that is only retained
 * does not count, because a node that is being filled retains hundreds of them. */
bool snapshot_installer_is_busy(const struct replica *replica);

/* Makes the next tick delete the replica's retained copy if it is no longer needed. Call it
 * periodically, and when the replica is removed. */
void snapshot_installer_review_copy(struct replica *replica);

/* Adds the obsolete tables that retained copies pin, and the snapshots of stopped replicas. */
void snapshot_installer_add_usage(const struct host *host, struct disk_usage *usage);

/* Starts deleting one retained copy that pins obsolete tables. Returns false if there is none. */
bool snapshot_installer_yield(struct host *host);

/* Processes a packed CheckpointChunk message. */
void snapshot_installer_receive(struct host *host, struct nk_bytes chunk);

/* Releases the replica's transfer state. No job may be running. */
void snapshot_installer_close_replica(struct replica *replica);

void snapshot_installer_open(struct host *host);
void snapshot_installer_close(struct host *host);

/* Sends the queued chunk requests. Call it in every tick, after snapshot_installer_run. */
void snapshot_installer_flush(struct host *host);
