#pragma once

/* The processes of the cluster: who has registered here or elsewhere, and what follows from that
 * for two views:
 *
 *   all   what this gossip process knows; published to the processes that are registered here
 *   own   what it knows at first hand: itself, the processes that are registered here, and their
 *         shards; shared with the other gossip processes (peers.h) */

#include "common/env/log.h"

#include "metrics.h"
#include "registry.h"
#include "view.h"

struct gossip_processes {
    const struct nk_log *log;
    struct gossip_metrics *metrics;
    struct nk_cluster_member self;
    struct gossip_registry registry;
    struct gossip_view *all;
    struct gossip_view *own;
};

/* `self` is copied. */
void gossip_processes_init(struct gossip_processes *processes, const struct nk_cluster_member *self,
                           const struct nk_log *log, struct gossip_metrics *metrics);
void gossip_processes_deinit(struct gossip_processes *processes);

/* What this gossip process tells of itself. */
void gossip_processes_change_self(struct gossip_processes *processes,
                                  const struct nk_cluster_member *self);

/* ---- What is registered here ---- */

/* Errors as of gossip_registry_register. */
NK_MUST_CHECK enum nk_err gossip_processes_register(struct gossip_processes *processes,
                                                    const struct nk_cluster_member *member,
                                                    uint64_t now_us);

/* From the catalogue of a former gossip process.  Errors as of gossip_registry_remember. */
NK_MUST_CHECK enum nk_err gossip_processes_remember(struct gossip_processes *processes,
                                                    const struct nk_cluster_member *member,
                                                    uint64_t now_us);
void gossip_processes_report(struct gossip_processes *processes, const char *node_id,
                             const struct nk_cluster_shard *shard);

/* Lets leases end, and forgets nodes that were removed from the cluster.  `forget` is called for
 * each process that is no longer known. */
void gossip_processes_expire(struct gossip_processes *processes, uint64_t now_us,
                             void (*forget)(void *ctx, const struct nk_cluster_member *member),
                             void *ctx);

/* Removes the processes of other clusters, which were learned before this process joined its own.
 * `forget` is called for each of them. */
void gossip_processes_forget_foreign(struct gossip_processes *processes,
                                     void (*forget)(void *ctx,
                                                    const struct nk_cluster_member *member),
                                     void *ctx);

/* ---- What the gossip process of another node says: `home`, its node id ---- */

/* Returns false if the process is ignored because a live process at another home has its name. */
bool gossip_processes_learn(struct gossip_processes *processes, const char *home,
                            const struct nk_cluster_member *member, uint64_t now_us);
void gossip_processes_learn_shard(struct gossip_processes *processes, const char *home,
                                  const struct nk_cluster_shard *shard);

/* `cluster` has all that is registered there now. */
void gossip_processes_learn_absent(struct gossip_processes *processes, const char *home,
                                   const struct nk_cluster *cluster, uint64_t now_us);

/* The home is alive, suspected or has failed: so are the processes that only it vouches for. */
void gossip_processes_home_changed(struct gossip_processes *processes, const char *home,
                                   enum nk_member_state state, uint64_t now_us);
