#pragma once

/* A follower that needs a checkpoint pulls it from its leader's host and installs it (S1, S2).
 * Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Finds what an earlier process has pulled: pulls of the same shards go on with it.  After all
 * shards were opened.  May block. */
void snapshot_receiver_recover(struct host *host);

/* Goes on with what raft has named: asks for pieces, installs, removes. */
void snapshot_receiver_run(struct replica *replica);

/* Takes a CheckpointPiece. */
void snapshot_receiver_receive(struct host *host, struct nk_bytes piece);

void snapshot_receiver_close_replica(struct replica *replica); /* no job is running */

void snapshot_receiver_open(struct host *host);
void snapshot_receiver_close(struct host *host);

/* Sends the queued chunk requests. Call it in every tick, after snapshot_receiver_run. */
void snapshot_receiver_flush(struct host *host);
