#pragma once

/* Proposes the configuration changes and leader transfers of repairs, moves and balancing, and
 * summarizes the configuration changes in the log. All functions must be called on the event loop
 * thread. */

#include "common/placement/placement.h"
#include "services/shardhost/engine/raft/raft.h"

struct host;
struct replica;

void group_change_open(struct host *host);
void group_change_close(struct host *host);

/* Proposes `plan` as the configuration of a group that this host leads. Returns false if the caller
 * must retry later, for example because the change would invalidate the result of ok-to-stop, the
 * shard has diverged, or the plan removes a member and the digests have yet to be compared. If
 * the plan omits the local replica, the function first transfers leadership to another voter. */
bool group_change_propose(struct replica *replica, const struct placement_plan *current,
                          const struct placement_plan *plan);

/* Works like replica_transfer_leadership, but returns NK_BUSY if an earlier transfer has failed too
 * recently. The delay doubles with each failure, because writes wait during every attempt. */
enum nk_err group_change_transfer_leadership(struct replica *replica, raft_id successor);

/* Counts a configuration change for the next summary. `reason` must be a static string. */
void group_change_record(struct host *host, const char *reason);

/* Logs the summary if it is due. Returns whether any change has yet to be logged. */
bool group_change_log_summary(struct host *host);

/* Must be called when the replica's term or leadership changes. */
void group_change_leadership_changed(struct replica *replica, bool new_term);
