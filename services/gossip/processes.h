#pragma once

/* Tracks local and remote processes and maintains two views of them.
 *
 * The `all` view contains every known process and is published to the locally registered processes.
 * The `own` view contains only this gossip process, the locally registered processes and their
 * shards. It is replicated to the other gossip processes (see peers.h). */

#include "common/env/log.h"

#include "metrics.h"
#include "process_table.h"
#include "view.h"

struct gossip_processes {
    const struct nk_log *log;
    struct gossip_metrics *metrics;
    struct nk_cluster_member self;
    struct gossip_process_table table;
    struct gossip_view *all;
    struct gossip_view *own;
};

/* Initializes the process table and both views. `self` is copied. */
void gossip_processes_init(struct gossip_processes *processes, const struct nk_cluster_member *self,
                           const struct nk_log *log, struct gossip_metrics *metrics);
void gossip_processes_deinit(struct gossip_processes *processes);

/* Replaces the record of this gossip process in both views. */
void gossip_processes_set_self(struct gossip_processes *processes,
                               const struct nk_cluster_member *self);

/* ---- Local processes ---- */

/* Registers a local process. Returns the same errors as gossip_process_table_register. */
enum nk_err gossip_processes_register(struct gossip_processes *processes,
                                      const struct nk_cluster_member *member, uint64_t now_us);

/* Restores a registration saved by a previous run. Returns NK_BUSY if the process table is full. */
enum nk_err gossip_processes_restore(struct gossip_processes *processes,
                                     const struct nk_cluster_member *member, uint64_t now_us);
void gossip_processes_report(struct gossip_processes *processes, const char *node_id,
                             const struct nk_cluster_shard *shard);

/* Expires leases and drops nodes that were removed from the cluster. Calls `forget` for each
 * process that is dropped. */
void gossip_processes_expire(struct gossip_processes *processes, uint64_t now_us,
                             void (*forget)(void *ctx, const struct nk_cluster_member *member),
                             void *ctx);

/* Removes the processes that belong to other clusters. Such processes may have been discovered
 * before this process joined a cluster. Calls `forget` for each removed process. */
void gossip_processes_forget_foreign(struct gossip_processes *processes,
                                     void (*forget)(void *ctx,
                                                    const struct nk_cluster_member *member),
                                     void *ctx);

/* ---- Remote processes ---- */

/* Imports a process from the gossip process on node `owner`. Returns false if the process is
 * ignored because a live process with the same identity is registered with another owner. */
bool gossip_processes_learn(struct gossip_processes *processes, const char *owner,
                            const struct nk_cluster_member *member, uint64_t now_us);
void gossip_processes_learn_shard(struct gossip_processes *processes, const char *owner,
                                  const struct nk_cluster_shard *shard);

/* Handles the processes that are no longer registered with the gossip process on node `owner`.
 * `cluster` contains the current registrations of that node. Each missing process is given one more
 * lease period to register elsewhere, and is passed to `orphaned`. */
void gossip_processes_orphan_missing(struct gossip_processes *processes, const char *owner,
                                     const struct nk_cluster *cluster, uint64_t now_us,
                                     void (*orphaned)(void *ctx,
                                                      const struct nk_cluster_member *member),
                                     void *ctx);

/* Applies the SWIM state of the gossip process on node `owner` to all processes that are registered
 * with that gossip process. */
void gossip_processes_owner_changed(struct gossip_processes *processes, const char *owner,
                                    enum nk_member_state state, uint64_t now_us);
