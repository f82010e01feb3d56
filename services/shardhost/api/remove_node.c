#include "services/shardhost/api/remove_node.h"

#include "proto/frame.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/replica/replica.h"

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

/* Returns whether gossip or this host's peer link considers the node alive. Neither is sufficient
 * alone, because this host or its gossip process may be partitioned from the node. */
static bool appears_alive(const struct host *host, const char *node_id)
{
    const struct nk_cluster_member *member =
        nk_cluster_member(nk_gossip_client_cluster(host->gossip_client), node_id, "shardhost");
    return member != NULL &&
           (strcmp(node_id, host->config->node_id) == 0 || member->state == NK_MEMBER_ALIVE ||
            peers_is_reachable(host->peers, member->store));
}

/* Returns whether the system shard cannot elect a leader because too many of its nodes are down.
 * Otherwise, the absence of a leader means only that an election is in progress. */
static bool system_shard_lacks_quorum(const struct host *host)
{
    /* A new replica has no configuration until it has received entries or a snapshot. */
    const struct replica *system = host->by_shard[host->total_shards];
    if (system != NULL && replica_is_participating(system) &&
        raft_current_configuration(system->raft)->count > 0) {
        const struct raft_configuration *members = raft_current_configuration(system->raft);
        bool reachable[RAFT_MEMBERS_MAX];
        for (size_t i = 0; i < members->count; i++) {
            uint64_t store = members->members[i].store;
            reachable[i] = store == host->identity.store || peers_is_reachable(host->peers, store);
        }
        return !raft_has_quorum(members, reachable);
    }
    const struct nk_cluster_shard *gossiped =
        nk_cluster_shard(nk_gossip_client_cluster(host->gossip_client), host->total_shards);
    size_t count = gossiped != NULL ? gossiped->replica_count : 0;
    size_t alive = 0;
    for (size_t i = 0; i < count; i++) {
        alive += appears_alive(host, gossiped->replica_nodes[i]);
    }
    return 2 * alive <= count;
}

/* Removes a node by updating the cluster registry. While the removal is in progress, the response
 * redirects the gateway to the leader of the system shard, and the gateway retries until the
 * removal is committed or rejected. */
static void remove_node(struct host *host, struct caller caller, uint64_t token,
                        const char *node_id)
{
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err =
        registry_leader_confirm(host, token)
            ? registry_leader_remove_node(host, node_id, appears_alive(host, node_id), &reason)
            : NK_WOULD_BLOCK;
    Norikv__V1__RemoveNodeResponse response = NORIKV__V1__REMOVE_NODE_RESPONSE__INIT;
    if (err == NK_OK) {
        replies_add(host->replies, caller, NK_OK, NULL, &response.base);
    } else if (err == NK_CONFLICT) {
        replies_add(host->replies, caller, err, memory, NULL);
    } else if (registry_leader_node(host)[0] == '\0' && peers_unreachable_count(host->peers) > 0 &&
               system_shard_lacks_quorum(host)) {
        replies_add(host->replies, caller, NK_CONFLICT,
                    "the system shard has no leader, so the removal cannot be recorded; start the "
                    "nodes that are down until it has a majority, or see \"norikvctl recover "
                    "--help\" if their data is permanently lost",
                    NULL);
    } else {
        replies_not_leader(host->replies, caller, registry_leader_node(host));
    }
}

void remove_node_serve(struct host *host, struct caller caller, uint64_t token,
                       struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_BYTES_MAX / 4, ARENA_BYTES_MAX);
    const Norikv__V1__RemoveNodeRequest *request = (const Norikv__V1__RemoveNodeRequest *)nk_unpack(
        &norikv__v1__remove_node_request__descriptor, message, &arena);
    if (request == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "the request does not specify a node", NULL);
    } else {
        remove_node(host, caller, token, request->node_id);
    }
    nk_arena_deinit(&arena);
}

bool remove_node_is_complete(const struct host *host)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(host->gossip_client);
    if (membership_store_state(host, host->identity.store) != NK_STORE_REMOVED ||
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
