#pragma once

/* Persists the IDs of new replicas (store/replica_ids.h). Raft is not notified that a new replica's
 * log is durable until the replica's ID is durable too, so the replica cannot vote or acknowledge
 * entries before then. All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Reports to Raft that the log is durable up to `persist_id`. Returns false for a new replica,
 * whose notification is delayed until replica_id_writer_run has persisted its ID. */
bool replica_id_writer_forward_persisted(struct replica *replica, uint64_t persist_id);

/* Starts a background write of the IDs of new replicas, unless one is in progress. When the write
 * completes, their Raft nodes receive the delayed durability notifications. */
void replica_id_writer_run(struct host *host);

/* Returns whether the ID of this new replica cannot be persisted because the disk is full. The
 * replica cannot vote until its ID is durable. */
bool replica_id_writer_lacks_space(const struct replica *replica);

void replica_id_writer_open(struct host *host);
void replica_id_writer_close(struct host *host);

/* Returns the error of a write that has failed permanently, or NK_OK. After an error, the process
 * must exit. */
enum nk_err replica_id_writer_fault(const struct host *host);

/* Initializes this module's fields in a new replica. */
void replica_id_writer_attach(struct replica *replica);

/* Stops waiting for the ID of a replica that is being deleted. */
void replica_id_writer_cancel(struct replica *replica);
