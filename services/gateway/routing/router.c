#include "services/gateway/routing/router.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "common/registry/cluster_registry.h"

struct gateway_router {
    /* The ID of the local node. It is borrowed. */
    const char *node_id;

    /* An array of NK_MEMBERS_MAX slots, of which the first `node_count` have been used. */
    struct gateway_node *nodes;
    uint32_t node_count;

    /* Maps a node ID to its struct gateway_node. */
    struct nk_map nodes_by_id;

    /* The numbers of the nodes that gossip lists, sorted by node ID. */
    uint32_t *sorted_nodes;
    size_t sorted_count;

    /* The routes, indexed by shard. */
    struct gateway_route *routes;
    uint32_t total_shards;
    uint64_t generation;
};

static void remove_unlisted_nodes(struct gateway_router *router, const struct nk_cluster *cluster);
static void update_node(struct gateway_router *router, const struct nk_cluster *cluster,
                        const struct nk_cluster_member *member);
static uint32_t find_or_add_slot(struct gateway_router *router, const char *node_id);
static void sort_listed_nodes(struct gateway_router *router);
static void update_replicas(struct gateway_router *router, const struct nk_cluster_shard *shard);
static bool is_reachable(const struct gateway_router *router, uint32_t node);

void gateway_router_open(const char *node_id, uint32_t total_shards,
                         struct gateway_router **out_router)
{
    NK_ASSERT(total_shards > 0);
    struct gateway_router *router = nk_alloc(sizeof *router);
    *router = (struct gateway_router){
        .node_id = node_id,
        .nodes = nk_alloc_zero(NK_MEMBERS_MAX, sizeof *router->nodes),
        .sorted_nodes = nk_alloc_zero(NK_MEMBERS_MAX, sizeof *router->sorted_nodes),
        .routes = nk_alloc_zero(total_shards, sizeof *router->routes),
        .total_shards = total_shards,
    };
    nk_map_init(&router->nodes_by_id);
    for (uint32_t i = 0; i < total_shards; i++) {
        router->routes[i].leader = GATEWAY_NODE_NONE;
    }
    *out_router = router;
}

void gateway_router_close(struct gateway_router **router)
{
    if (*router == NULL) {
        return;
    }
    nk_map_deinit(&(*router)->nodes_by_id);
    nk_free((*router)->nodes);
    nk_free((*router)->sorted_nodes);
    nk_free((*router)->routes);
    nk_free(*router);
    *router = NULL;
}

void gateway_router_update(struct gateway_router *router, const struct nk_cluster *cluster)
{
    remove_unlisted_nodes(router, cluster);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, "shardhost") == 0 && member->incarnation != 0) {
            update_node(router, cluster, member);
        }
    }
    sort_listed_nodes(router);
    for (uint32_t i = 0; i < router->total_shards; i++) {
        router->routes[i].replica_count = 0;
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        if (shard->shard < router->total_shards) {
            update_replicas(router, shard);
        }
    }
    router->generation++;
}

void gateway_router_set_reachable(struct gateway_router *router, uint32_t node, bool reachable)
{
    if (router->nodes[node].reachable != reachable) {
        router->nodes[node].reachable = reachable;
        router->generation++;
    }
}

void gateway_router_set_resuming(struct gateway_router *router, uint32_t node, bool resuming)
{
    if (router->nodes[node].resuming != resuming) {
        router->nodes[node].resuming = resuming;
        router->generation++;
    }
}

/* Announcements are ordered by term, because a deposed leader's message may arrive after the
 * message of its successor. Each term has at most one leader. */
void gateway_router_set_leader(struct gateway_router *router, uint32_t node, uint32_t shard,
                               uint64_t term)
{
    if (shard >= router->total_shards) {
        /* The router does not track the system shard, and it ignores invalid shard numbers. */
        return;
    }
    struct gateway_route *route = &router->routes[shard];
    if (term >= route->term && term != 0) {
        route->term = term;
        route->leader = node;
    } else if (route->leader == node) {
        route->leader = GATEWAY_NODE_NONE;
    }
    router->generation++;
}

void gateway_router_clear_leaders(struct gateway_router *router, uint32_t node)
{
    for (uint32_t i = 0; i < router->total_shards; i++) {
        gateway_router_set_leader(router, node, i, 0);
    }
}

/* The estimate is a moving average, so that one slow response does not move reads to another
 * node. */
void gateway_router_record_round_trip(struct gateway_router *router, uint32_t node,
                                      uint64_t round_trip_us)
{
    struct gateway_node *measured = &router->nodes[node];
    uint64_t previous_us = measured->round_trip_us;
    if (!measured->is_local) {
        measured->round_trip_us =
            previous_us == 0 ? round_trip_us + 1 : (7 * previous_us + round_trip_us) / 8 + 1;
    }
}

uint32_t gateway_router_shard_of_key(const struct gateway_router *router, struct nk_bytes key)
{
    return nk_shard_of_key(nk_routing_key(key), router->total_shards);
}

bool gateway_router_shard_of_range(const struct gateway_router *router, struct nk_key_range range,
                                   uint32_t *out_shard)
{
    struct nk_bytes routing_key;
    bool has_one_shard = nk_routing_key_of_range(range, &routing_key);
    if (has_one_shard) {
        *out_shard = gateway_router_shard_of_key(router, range.start);
    }
    return has_one_shard;
}

uint32_t gateway_router_pick(const struct gateway_router *router, uint32_t shard, uint32_t hint,
                             uint32_t attempt)
{
    NK_ASSERT(shard < router->total_shards);
    const struct gateway_route *route = &router->routes[shard];
    if (is_reachable(router, hint)) {
        return hint;
    }
    if (is_reachable(router, route->leader)) {
        return route->leader;
    }
    for (uint32_t i = 0; i < route->replica_count; i++) {
        uint32_t node = route->replicas[(attempt + i) % route->replica_count];
        if (is_reachable(router, node)) {
            return node;
        }
    }
    if (route->replica_count > 0 || router->sorted_count == 0) {
        return GATEWAY_NODE_NONE;
    }
    uint8_t number[4];
    nk_put_u32(number, shard);
    uint64_t hash = nk_xxh64(nk_bytes_of(number, sizeof number), 0);
    size_t first = nk_jump_hash(hash, (uint32_t)router->sorted_count);
    for (size_t i = 0; i < router->sorted_count; i++) {
        uint32_t node = router->sorted_nodes[(first + attempt + i) % router->sorted_count];
        if (is_reachable(router, node)) {
            return node;
        }
    }
    return GATEWAY_NODE_NONE;
}

uint32_t gateway_router_nearest(const struct gateway_router *router, uint32_t shard)
{
    const struct gateway_route *route = &router->routes[shard];
    uint32_t nearest = GATEWAY_NODE_NONE;
    for (uint32_t i = 0; i < route->replica_count; i++) {
        uint32_t node = route->replicas[i];
        if (is_reachable(router, node) &&
            (nearest == GATEWAY_NODE_NONE ||
             router->nodes[node].round_trip_us < router->nodes[nearest].round_trip_us)) {
            nearest = node;
        }
    }
    return nearest;
}

bool gateway_router_has_leader(const struct gateway_router *router, uint32_t shard)
{
    NK_ASSERT(shard < router->total_shards);
    return is_reachable(router, router->routes[shard].leader);
}

uint32_t gateway_router_any_shard_with_leader(const struct gateway_router *router)
{
    uint32_t shard = 0;
    while (shard < router->total_shards && !gateway_router_has_leader(router, shard)) {
        shard++;
    }
    return shard < router->total_shards ? shard : 0;
}

bool gateway_router_has_quorum(const struct gateway_router *router, uint32_t shard)
{
    const struct gateway_route *route = &router->routes[shard];
    uint32_t count = 0;
    for (uint32_t i = 0; i < route->replica_count; i++) {
        count += is_reachable(router, route->replicas[i]) ? 1 : 0;
    }
    return route->replica_count == 0 || count > route->replica_count / 2;
}

uint32_t gateway_router_find(const struct gateway_router *router, const char *node_id)
{
    const struct gateway_node *node = nk_map_get(&router->nodes_by_id, nk_bytes_of_string(node_id));
    return node != NULL ? (uint32_t)(node - router->nodes) : GATEWAY_NODE_NONE;
}

uint32_t gateway_router_node_count(const struct gateway_router *router)
{
    return router->node_count;
}

const struct gateway_node *gateway_router_node(const struct gateway_router *router, uint32_t node)
{
    NK_ASSERT(node < router->node_count);
    return &router->nodes[node];
}

const struct gateway_route *gateway_router_route(const struct gateway_router *router,
                                                 uint32_t shard)
{
    NK_ASSERT(shard < router->total_shards);
    return &router->routes[shard];
}

uint64_t gateway_router_generation(const struct gateway_router *router)
{
    return router->generation;
}

/* Removes the nodes that gossip no longer lists. Reachable nodes are retained, because a restarted
 * gossip process briefly reports an empty member list. A removed node keeps its slot until the next
 * update, so that the requests that refer to it can complete first. */
static void remove_unlisted_nodes(struct gateway_router *router, const struct nk_cluster *cluster)
{
    for (uint32_t i = 0; i < router->node_count; i++) {
        struct gateway_node *node = &router->nodes[i];
        if (node->node_id[0] == '\0' || node->reachable ||
            nk_cluster_member(cluster, node->node_id, "shardhost") != NULL) {
            continue;
        }
        if (node->listed) {
            node->listed = false;
            node->state = NK_MEMBER_FAILED;
        } else {
            gateway_router_clear_leaders(router, i);
            nk_map_remove(&router->nodes_by_id, nk_bytes_of_string(node->node_id));
            *node = (struct gateway_node){0};
        }
    }
}

static void update_node(struct gateway_router *router, const struct nk_cluster *cluster,
                        const struct nk_cluster_member *member)
{
    uint32_t slot = find_or_add_slot(router, member->node_id);
    if (slot == GATEWAY_NODE_NONE) {
        /* Ignore shardhosts beyond the maximum cluster size. */
        return;
    }
    struct gateway_node *node = &router->nodes[slot];
    memcpy(node->node_id, member->node_id, sizeof node->node_id);
    memcpy(node->bus_address, member->bus_address, sizeof node->bus_address);
    node->is_local = strcmp(node->node_id, router->node_id) == 0;
    node->listed = true;
    node->state = member->state;
    const struct nk_cluster_member *gateway =
        nk_cluster_member(cluster, member->node_id, "gateway");
    memset(node->rpc_address, 0, sizeof node->rpc_address);
    if (gateway != NULL) {
        nk_cluster_rpc_address(gateway, node->rpc_address);
    }
}

static uint32_t find_or_add_slot(struct gateway_router *router, const char *node_id)
{
    const struct gateway_node *existing =
        nk_map_get(&router->nodes_by_id, nk_bytes_of_string(node_id));
    if (existing != NULL) {
        return (uint32_t)(existing - router->nodes);
    }
    uint32_t slot = 0;
    while (slot < router->node_count && router->nodes[slot].node_id[0] != '\0') {
        slot++;
    }
    if (slot == NK_MEMBERS_MAX) {
        return GATEWAY_NODE_NONE;
    }
    router->node_count += slot == router->node_count ? 1 : 0;
    nk_map_put(&router->nodes_by_id, nk_bytes_of_string(node_id), &router->nodes[slot]);
    return slot;
}

static void sort_listed_nodes(struct gateway_router *router)
{
    router->sorted_count = 0;
    for (uint32_t i = 0; i < router->node_count; i++) {
        if (!router->nodes[i].listed) {
            continue;
        }
        size_t at = router->sorted_count++;
        for (; at > 0; at--) {
            const char *previous_id = router->nodes[router->sorted_nodes[at - 1]].node_id;
            if (strcmp(previous_id, router->nodes[i].node_id) < 0) {
                break;
            }
            router->sorted_nodes[at] = router->sorted_nodes[at - 1];
        }
        router->sorted_nodes[at] = i;
    }
}

/* Records the replicas of a shard. A replica remains a member of the Raft group and counts toward
 * the quorum size even if gossip does not list its node or the replica has lost its data. */
static void update_replicas(struct gateway_router *router, const struct nk_cluster_shard *shard)
{
    struct gateway_route *route = &router->routes[shard->shard];
    for (size_t i = 0; i < shard->replica_count && i < NK_CLUSTER_REPLICAS_MAX; i++) {
        bool lost = (shard->lost >> i & 1) != 0;
        route->replicas[route->replica_count++] =
            lost ? GATEWAY_NODE_NONE : gateway_router_find(router, shard->replica_nodes[i]);
    }
}

static bool is_reachable(const struct gateway_router *router, uint32_t node)
{
    return node < router->node_count && router->nodes[node].reachable;
}
