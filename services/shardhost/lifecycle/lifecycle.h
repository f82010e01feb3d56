#pragma once

/* Creates, opens and closes the replicas of this host. */

#include "services/shardhost/replica/replica.h"

/* Creates a replica of a shard that has no replica on this host. The replica exists only in memory
 * until it logs its first vote or entry.
 *
 * `replica` must be higher than every ID that the shard has had on this store (host->replica_ids).
 * `first` is the group's initial configuration, which must be identical on all replicas. If it is
 * NULL, the replica learns the configuration from its leader.
 *
 * The replica campaigns after its election timeout, or immediately if the caller calls
 * replica_campaign. Returns the errors of lsm_open, in which case nothing has changed. */
enum nk_err lifecycle_create_replica(struct host *host, uint32_t id, raft_id replica,
                                     const struct raft_configuration *first,
                                     struct replica **out_replica);

/* Opens the state machine and Raft node of a shard that was found in the log. Takes ownership of
 * `db` on success. `replica` is the replica ID recorded in the log, which must not be 0. */
enum nk_err lifecycle_open_replica(struct host *host, uint32_t id, struct lsm_db **db,
                                   raft_id replica, const struct raft_restore *restore);

/* Opens a replica that has an intact log but corrupt tables, so that another member can repair it
 * with a snapshot. The corrupt tables remain on disk until the snapshot has arrived. */
void lifecycle_open_without_tables(struct host *host, uint32_t id, raft_id replica,
                                   const struct raft_restore *restore,
                                   const struct lsm_fault *fault);

/* Returns whether the shard has replicas on other stores, even if the local replica is no longer a
 * member. The result is based on the log, whose configuration may be newer than that of the
 * tables. */
bool lifecycle_has_other_replicas(const struct host *host, uint32_t id);

/* Opens a corrupt shard in quarantine, without an LSM tree, state machine or Raft node. */
void lifecycle_open_quarantined(struct host *host, uint32_t id, const struct lsm_fault *fault);

/* Removes the replica from the host and frees it. Its log records and tables remain on disk. */
void lifecycle_free_replica(struct replica *replica);

/* Closes all replicas. No job may be running. */
void lifecycle_close(struct host *host);
