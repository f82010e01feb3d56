#pragma once

/* Creates and serves snapshots for followers that need entries which have been truncated. A
 * snapshot is an LSM checkpoint, which pins the current set of tables while the follower fetches
 * them (snapshot_installer.h). All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Creates the checkpoints that Raft has requested, and releases checkpoints that no follower
 * needs. */
void snapshot_source_run(struct replica *replica);

/* Handles a packed CheckpointRequest. The response is sent after a worker has read the chunk. */
void snapshot_source_serve(struct host *host, nk_peer from, struct nk_bytes request);

/* Releases the replica's checkpoints. No job may be running. */
void snapshot_source_close_replica(struct replica *replica);

void snapshot_source_open(struct host *host);
void snapshot_source_close(struct host *host);
