#pragma once

/* Functions that are shared by the files that implement replica.h. No other file may include this
 * header. */

#include "services/shardhost/replica/replica.h"

/* ---- replica.c ---- */

/* Returns the current configuration, or NULL if the replica has no Raft node. */
const struct raft_configuration *replica_members(const struct replica *replica);

/* ---- requests.c ---- */

void replica_init_requests(struct replica *replica);

/* Makes a request wait until the entry at `index` has been applied. This does not make the request
 * cancelable. */
void replica_enqueue_by_index(struct pending *pending, raft_index index);

/* Responds to a request with NK_NOT_LEADER and frees it. */
void replica_redirect_pending(struct replica *replica, struct pending *pending);

/* Rejects the deferred writes with NK_NOT_LEADER, which is safe because they were never
 * proposed. */
void replica_reject_deferred_writes(struct replica *replica);

/* Restarts the window of a replica whose role or term has changed. */
void replica_reset_window(struct replica *replica);

/* Considers an entry that has just been proposed for the next measurement of the window. */
void replica_time_entry(struct replica *replica, raft_index index);

/* Rejects the gets that are waiting for an entry, because the next leader may truncate it. */
void replica_reject_waiting_gets(struct replica *replica);

/* Fails all requests of a replica that is no longer running. */
void replica_fail_requests(struct replica *replica);

/* ---- read_index.c ---- */

/* Advances the gets whose read indexes Raft has confirmed or rejected, in order of arrival. */
void replica_confirm_reads(struct replica *replica);

/* ---- status.c ---- */

/* Copies the Raft status to the replica after a step, publishes it to gossip and the metrics, and
 * resumes the requests that were waiting for an election. */
void replica_update_status(struct replica *replica);

/* Sets the sizes of the replica's unapplied and cached entries, and updates the host's totals. */
void replica_set_entry_bytes(struct replica *replica, size_t unapplied_bytes,
                             size_t retained_bytes);

/* Sets replica->is_leader and updates the host's leader count. */
void replica_set_leader(struct replica *replica, bool is_leader);

/* Registers the per-shard metrics, unless they are already registered. */
void replica_open_metrics(struct replica *replica);

/* ---- report.c ---- */

/* Reports the replica's leadership to the gateways and to gossip, and the group's members to
 * gossip. */
void replica_report_leader(struct replica *replica);
