#pragma once

/* Persists the IDs of new replicas (store/replica_ids.h). Raft learns that the log of a new replica
 * is durable only after its ID is durable too, so the replica cannot vote or acknowledge earlier.
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* The log is durable up to raft's `persist_id`.  Raft is told so, but that of a new replica only
 * after replica_id_writer_run: false. */
bool replica_id_writer_persisted(struct replica *replica, uint64_t persist_id);

/* Lets a worker write the ids of new replicas, if there are any and it does not write yet.  Then
 * their raft groups are told what is durable. */
void replica_id_writer_run(struct host *host);

/* Whether the disk is too full for the id of this new replica, which cannot vote until then. */
bool replica_id_writer_lacks_space(const struct replica *replica);

void replica_id_writer_open(struct host *host);
void replica_id_writer_close(struct host *host);

/* Returns the error of a write that has failed permanently, or NK_OK. After an error, the process
 * must exit. */
enum nk_err replica_id_writer_fault(const struct host *host);

/* Stops waiting for the ID of a replica that is being deleted. */
void replica_id_writer_cancel(struct replica *replica);
