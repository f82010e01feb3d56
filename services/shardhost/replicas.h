#pragma once

/* The replicas of this host: opened at the start or when their group needs them, and closed at the
 * end. */

#include "services/shardhost/shard.h"

/* Creates a replica of a shard that has none here, in memory: its first records in the log follow
 * with its first vote or entry.
 *
 * `replica`  above every id that the shard has had here (host->replica_ids).
 * `first`    the configuration that the group began with; all its replicas get the same.  NULL: the
 *            replica learns the members from its leader.
 *
 * It campaigns when its turn comes, or at once with shard_campaign.  Fails like lsm_open; then
 * nothing has changed. */
NK_MUST_CHECK enum nk_err replicas_create(struct host *host, uint32_t id, raft_id replica,
                                          const struct raft_configuration *first,
                                          struct shard **out_shard);

/* Opens the state machine and the raft group of a shard that the log knows.  Takes `db`, unless it
 * fails.  `replica` is the id that the log has for it; 0: an earlier version wrote the log. */
NK_MUST_CHECK enum nk_err replicas_open(struct host *host, uint32_t id, struct lsm_db **db,
                                        raft_id replica, const struct raft_restore *restore);

/* Opens a replica whose tables are damaged, but not its log, and whose group has others: they give
 * it a checkpoint.  The damaged tables stay until that has come. */
void replicas_open_lost(struct host *host, uint32_t id, raft_id replica,
                        const struct raft_restore *restore, const struct lsm_fault *fault);

/* Whether other stores have replicas, as the log says; they may have come later than the tables.
 * Also if this one is no member any more. */
bool replicas_elsewhere(const struct host *host, uint32_t id);

/* Opens a shard whose data is damaged, quarantined: without tree, state machine and raft group. */
void replicas_open_damaged(struct host *host, uint32_t id, const struct lsm_fault *fault);

/* The log is durable up to raft's `persist_id`.  Raft is told so, but that of a new replica only
 * after replicas_keep_ids: false. */
bool replicas_persisted(struct shard *shard, uint64_t persist_id);

/* Lets a worker write the ids of new replicas, if there are any and it does not write yet.  Then
 * their raft groups are told what is durable. */
void replicas_keep_ids(struct host *host);

/* Whether the disk is too full for the id of this new replica, which cannot vote until then. */
bool replicas_lacks_space(const struct shard *shard);

/* Ends tree and state machine of a replica that is SHARD_REMOVED.  No job uses them. */
void replicas_close_tables(struct shard *shard);

/* The host has no replica of the shard any more.  Its log and its tables stay. */
void replicas_free(struct shard *shard);

/* No job is running. */
void replicas_close(struct host *host);
