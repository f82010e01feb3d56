#include "services/shardhost/api/remove_node.h"

#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/control/group_review.h"

#define ARENA_BYTES_MAX ((size_t)(16 * NK_KIB))

/* Returns the node's position among the shard's replicas, or replica_count if it is absent. */
static size_t replica_position(const struct nk_cluster_shard *shard, const char *node_id)
{
    size_t i = 0;
    while (i < shard->replica_count && strcmp(shard->replica_nodes[i], node_id) != 0) {
        i++;
    }
    return i;
}

/* Returns how many of two failure detectors, gossip and this host's peer link, consider the node
 * alive. Neither is sufficient alone, because gossip takes seconds to detect a failure and this
 * host may be partitioned from the node. Callers treat the node as dead if the result is 0, and as
 * available if it is 2. If two nodes fail together, neither is still considered available by the
 * time the other is considered dead. */
static unsigned count_liveness_signals(const struct host *host, const char *node_id)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id, "shardhost");
    if (member == NULL || strcmp(node_id, host->config->node_id) == 0) {
        return member != NULL ? 2 : 0;
    }
    return (unsigned)(member->state == NK_MEMBER_ALIVE) +
           peers_is_reachable(host->peers, member->store);
}

/* ---- Removal during an upgrade from 0.5 ----
 *
 * There is no registry yet, and hosts that run 0.5 do not respond to removal checks, so the checks
 * rely on gossip. It must be possible to remove a dead node at this stage, because the upgrade
 * cannot complete while that node is a member. */

/* Returns whether the shard has a quorum without the node. In a group of two, the other replica can
 * be the leader only if it is the sole voter. */
static bool has_quorum_without(const struct host *host, const struct nk_cluster_shard *shard,
                               const char *node_id)
{
    size_t position = replica_position(shard, node_id);
    if (position == shard->replica_count || (shard->lost >> position & 1) != 0) {
        return true;
    }
    if (shard->replica_count == 2) {
        return shard->leader_node[0] != '\0' && strcmp(shard->leader_node, node_id) != 0;
    }
    size_t others = 0;
    for (size_t i = 0; i < shard->replica_count; i++) {
        bool complete = ((shard->lost | shard->copying) >> i & 1) == 0;
        others +=
            i != position && complete && count_liveness_signals(host, shard->replica_nodes[i]) == 2;
    }
    return others > shard->replica_count / 2;
}

/* Returns whether the node can be removed safely. If not, appends the reason to `reason`. */
static bool can_remove_node(const struct host *host, const char *node_id, struct nk_text *reason)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    size_t replica_count = 0;
    size_t at_risk_count = 0;
    uint32_t first = 0;
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, id);
        struct nk_cluster_shard local;
        if (shard == NULL && host->by_shard[id] != NULL) {
            /* Gossip has restarted, and the shard has not had a leader since. */
            replica_describe(host->by_shard[id], &local);
            shard = &local;
        }
        if (shard != NULL) {
            replica_count +=
                id < host->total_shards && replica_position(shard, node_id) < shard->replica_count;
            if (!has_quorum_without(host, shard, node_id)) {
                first = at_risk_count++ == 0 ? id : first;
            }
        }
    }
    if (count_liveness_signals(host, node_id) > 0 && replica_count > 0) {
        registry_leader_explain_replicas(node_id, replica_count, reason);
    } else if (at_risk_count > 0) {
        registry_leader_explain_quorum(node_id, at_risk_count, first, reason);
    }
    return reason->size == 0;
}

/* Returns another node that can handle the request, or "". */
static const char *find_other_live_node(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && member->store != host->identity.store &&
            member->state == NK_MEMBER_ALIVE && !peer_addresses_is_removed(host, member->store)) {
            return member->node_id;
        }
    }
    return "";
}

static void remove_without_registry(struct host *host, struct caller caller, const char *node_id)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    bool known = nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id,
                                   "shardhost") != NULL ||
                 peer_addresses_knows(host, node_id);
    bool local = strcmp(node_id, host->config->node_id) == 0;
    if (local && find_other_live_node(host)[0] != '\0') {
        replies_not_leader(host->replies, caller, find_other_live_node(host));
        return;
    }
    if (local) {
        nk_text_add(&reason, "cannot remove the only node of the cluster");
    } else if (!known) {
        nk_text_add(&reason, "the cluster has no node with that ID");
    }
    if (reason.size > 0 || !can_remove_node(host, node_id, &reason)) {
        replies_add(host->replies, caller, NK_CONFLICT, memory, NULL);
        return;
    }
    nk_log_warn(&host->env->log, "shardhost", "removing node from the cluster",
                NK_LOG_TEXT("node_id", node_id));
    peer_addresses_remove(host, node_id);
    peer_addresses_invalidate(host);
    group_review_wake_now(host);
    Norikv__V1__RemoveNodeResponse response = NORIKV__V1__REMOVE_NODE_RESPONSE__INIT;
    replies_add(host->replies, caller, NK_OK, NULL, &response.base);
}

/* ---- Removal through the registry ---- */

/* Removes a node by updating the cluster registry. While the removal is in progress, the response
 * redirects the gateway to the leader of the system shard, and the gateway retries until the
 * removal is committed or rejected. */
static void remove_through_registry(struct host *host, struct caller caller, const char *node_id)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = registry_leader_remove_node(
        host, node_id, count_liveness_signals(host, node_id) > 0, &reason);
    Norikv__V1__RemoveNodeResponse response = NORIKV__V1__REMOVE_NODE_RESPONSE__INIT;
    if (err == NK_OK) {
        replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    } else if (err == NK_CONFLICT) {
        replies_add(host->replies, caller, err, memory, NULL);
    } else if (registry_leader_node(host)[0] == '\0' && peers_unreachable_count(host->peers) > 0) {
        /* The request is rejected in any case. The gossip state is used only to choose a more
         * specific error message. */
        nk_text_init(&reason, memory, sizeof memory);
        if (can_remove_node(host, node_id, &reason)) {
            nk_text_add(&reason, "the system shard has no leader, so the removal cannot be "
                                 "recorded; start the nodes that are down until it has a majority");
        }
        replies_add(host->replies, caller, NK_CONFLICT, memory, NULL);
    } else {
        replies_not_leader(host->replies, caller, registry_leader_node(host));
    }
}

void remove_node_serve(struct host *host, struct caller caller, struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 4, ARENA_BYTES_MAX);
    const Norikv__V1__RemoveNodeRequest *request = (const Norikv__V1__RemoveNodeRequest *)nk_unpack(
        &norikv__v1__remove_node_request__descriptor, message, &arena);
    if (request == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "the request does not specify a node", NULL);
    } else if (membership_registry(host) == NULL && cluster_version_upgrade_in_progress(host)) {
        remove_without_registry(host, caller, request->node_id);
    } else {
        remove_through_registry(host, caller, request->node_id);
    }
    nk_arena_deinit(&arena);
}

bool remove_node_is_complete(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    if (!peer_addresses_is_removed(host, host->identity.store) ||
        !nk_gossip_client_registered(host->gossip_client)) {
        return false;
    }
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, replica->shard_id);
        if (shard == NULL || shard->leader_node[0] == '\0' ||
            replica_position(shard, host->config->node_id) < shard->replica_count) {
            return false;
        }
    }
    return true;
}
