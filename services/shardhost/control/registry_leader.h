#pragma once

/* Maintains the cluster registry on the host that leads the system shard. That host is the only
 * writer of the cluster registry, which is the value of the key "registry" in that shard. It
 * creates the registry, records joins, marks replaced and decommissioning stores as removed once
 * they are no longer members of any Raft group, and raises the cluster version.
 *
 * Every change is a conditional put on the version that was read, so a former leader cannot
 * overwrite a newer registry. A change takes effect only when it has been applied and read back.
 * All functions must be called on the event loop thread. */

#include "common/registry/cluster_registry.h"
#include "services/shardhost/control/removal_check.h"

void registry_leader_open(struct host *host);

/* No job may be running. Does nothing if the module was not opened. */
void registry_leader_close(struct host *host);

/* Reads the registry from the system shard, and proposes the next change if one is due. Returns the
 * monotonic time in microseconds at which it must be called again. */
uint64_t registry_leader_tick(struct host *host);

void registry_leader_receive_removal_check(
    struct host *host, const Norikv__Internal__V1__RemovalCheckResponse *response);

/* Returns the node that is believed to lead the system shard, or "". */
const char *registry_leader_node(const struct host *host);

/* Returns NK_OK if this host leads the system shard and its copy of the registry is the latest
 * version. Otherwise, returns NK_NOT_LEADER, or NK_WOULD_BLOCK if a change may be in progress. */
enum nk_err registry_leader_check_current(const struct host *host);

/* Calls cluster_version_raise with the state of the users in the system shard. The host must be
 * ready to propose a change. */
bool registry_leader_raise_version(const struct host *host, struct nk_cluster_registry *registry);

/* Returns whether a quorum has confirmed this host as the leader of the system shard since the call
 * with `token` first arrived. A call that needs no change commits nothing, so a deposed leader
 * could otherwise acknowledge it. A gateway of release 0.12.0 sends a token of 0, for which the
 * result is true. */
bool registry_leader_confirm(const struct host *host, uint64_t token);

/* Proposes a modified copy of the latest registry, and releases the copy. The proposal may be lost,
 * so the caller must check later whether the change is still needed. */
void registry_leader_propose(struct host *host, struct nk_cluster_registry *registry);

/* Performs the next step of a node removal. `alive` indicates whether the node appears to be
 * running.
 *
 * Returns NK_OK once the removal is committed, NK_WOULD_BLOCK if the caller must call again later,
 * NK_NOT_LEADER if this host does not lead the system shard, or NK_CONFLICT if the node cannot be
 * removed. In the last case, `reason` explains why. */
enum nk_err registry_leader_remove_node(struct host *host, const char *node_id, bool alive,
                                        struct nk_text *reason);
