#pragma once

/* The replicas of this host: opened at the start or when their group needs them, and closed at the
 * end. */

#include "services/shardhost/replica/replica.h"

/* Creates a replica of a shard that has none here, in memory: its first records in the log follow
 * with its first vote or entry.
 *
 * `replica`  above every id that the shard has had here (host->replica_ids).
 * `first`    the configuration that the group began with; all its replicas get the same.  NULL: the
 *            replica learns the members from its leader.
 *
 * It campaigns when its turn comes, or at once with replica_campaign.  Fails like lsm_open; then
 * nothing has changed. */
NK_MUST_CHECK enum nk_err lifecycle_create_replica(struct host *host, uint32_t id, raft_id replica,
                                                   const struct raft_configuration *first,
                                                   struct replica **out_replica);

/* Opens the state machine and the raft group of a shard that the log knows.  Takes `db`, unless it
 * fails.  `replica` is the id that the log has for it; 0: an earlier version wrote the log. */
NK_MUST_CHECK enum nk_err lifecycle_open_replica(struct host *host, uint32_t id, struct lsm_db **db,
                                                 raft_id replica,
                                                 const struct raft_restore *restore);

/* Opens a replica whose tables are damaged, but not its log, and whose group has others: they give
 * it a checkpoint.  The damaged tables stay until that has come. */
void lifecycle_open_without_tables(struct host *host, uint32_t id, raft_id replica,
                                   const struct raft_restore *restore,
                                   const struct lsm_fault *fault);

/* Whether other stores have replicas, as the log says; they may have come later than the tables.
 * Also if this one is no member any more. */
bool lifecycle_has_other_replicas(const struct host *host, uint32_t id);

/* Opens a shard whose data is damaged, quarantined: without tree, state machine and raft group. */
void lifecycle_open_quarantined(struct host *host, uint32_t id, const struct lsm_fault *fault);

/* Ends tree and state machine of a replica that is REPLICA_REMOVED.  No job uses them. */
void replica_close_tables(struct replica *replica);

/* The host has no replica of the shard any more.  Its log and its tables stay. */
void lifecycle_free_replica(struct replica *replica);

/* No job is running. */
void lifecycle_close(struct host *host);
