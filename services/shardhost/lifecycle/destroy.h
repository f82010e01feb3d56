#pragma once

/* Destroys replicas that have been removed from their groups, and frees their log and table space.
 *
 * A host destroys a replica only after an established leader has sent a committed configuration
 * that omits the replica (raft_message_removes_replica). An older configuration is not sufficient,
 * because the replica may have become a member since then and may have the last copy of the data.
 * The only exception is a corrupt replica that an operator discards (api/recovery_ops.h).
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Starts destroying the replica. It remains in host->by_shard until destruction is complete. */
void destroy_begin(struct replica *replica);

/* Advances the destruction of replicas. Call it after processing completed group commits. */
uint64_t destroy_tick(struct host *host);

/* Logs how many deletions have begun since the previous call, if any. Call it once per second. */
void destroy_log_summary(struct host *host);

void destroy_open(struct host *host);

/* Releases the module's state. No job may be running. */
void destroy_close(struct host *host);

/* Makes each leaderless replica contact the leader that gossip reports for its shard, because all
 * members known to the replica may have left the group. Call it once per second. */
void destroy_probe_leaders(struct host *host);

/* Returns whether any replica is being deleted. */
bool destroy_in_progress(const struct host *host);
