#pragma once

/* Checkpoints that leaders of this host make for followers which need entries that are gone (S1).
 * A checkpoint is a reference to the tables of the moment; the follower pulls them
 * (snapshot_receiver.h).  Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Goes on with those that raft wants, and ends those that no follower needs any more. */
void snapshot_source_run(struct replica *replica);

/* Answers a CheckpointRequest once a worker has read the piece. */
void snapshot_source_serve(struct host *host, nk_peer from, struct nk_bytes request);

void snapshot_source_close_replica(struct replica *replica); /* no job is running */

void snapshot_source_open(struct host *host);
void snapshot_source_close(struct host *host);
