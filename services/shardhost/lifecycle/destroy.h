#pragma once

/* Replicas that their groups do not count on any more: they are deleted, and their place in log and
 * tables becomes free.
 *
 * A host deletes a replica only when an established leader of its group has told it the committed
 * members, and the replica is none of them (raft_removes).  Nothing older will do: the replica may
 * be a member since then, and its data the last copy.  Loop thread. */

#include "services/shardhost/replica/replica.h"

/* Begins to delete the replica.  host->by_id has it until it is gone. */
void destroy_begin(struct replica *replica);

/* Goes on with the replicas that are being deleted.  After the group commit was looked at. */
void destroy_tick(struct host *host);

/* Logs how many deletions have begun since the previous call, if any. Call it once per second. */
void destroy_log_summary(struct host *host);

void destroy_open(struct host *host);
void destroy_close(struct host *host); /* no job is running */

/* Once a second: replicas that have no leader ask the node that leads their shard as gossip says.
 * All members that they know may have gone. */
void destroy_probe_leaders(struct host *host);

/* Returns whether any replica is being deleted. */
bool destroy_in_progress(const struct host *host);
