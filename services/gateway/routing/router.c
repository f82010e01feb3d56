#include "services/gateway/routing/router.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/service/cluster_registry.h"
#include "common/service/relay.h"

static void forget_missing(struct gateway_router *router, const struct nk_cluster *cluster);
static void take_node(struct gateway_router *router, const struct nk_cluster *cluster,
                      const struct nk_cluster_member *member);
static uint32_t place_for(struct gateway_router *router, const char *node_id);
static void sort_homes(struct gateway_router *router);
static void take_shard(struct gateway_router *router, const struct nk_cluster_shard *shard);
static bool can_ask(const struct gateway_router *router, uint32_t node);

void gateway_router_init(struct gateway_router *router, const char *node_id, uint32_t total_shards)
{
    NK_ASSERT(total_shards > 0);
    *router = (struct gateway_router){
        .node_id = node_id,
        .nodes = nk_alloc_zero(NK_MEMBERS_MAX, sizeof *router->nodes),
        .homes = nk_alloc_zero(NK_MEMBERS_MAX, sizeof *router->homes),
        .routes = nk_alloc_zero(total_shards, sizeof *router->routes),
        .total_shards = total_shards,
    };
    nk_map_init(&router->places);
    for (uint32_t i = 0; i < total_shards; i++) {
        router->routes[i].leader = GATEWAY_NODE_NONE;
    }
}

void gateway_router_deinit(struct gateway_router *router)
{
    nk_map_deinit(&router->places);
    nk_free(router->nodes);
    nk_free(router->homes);
    nk_free(router->routes);
    *router = (struct gateway_router){0};
}

void gateway_router_update(struct gateway_router *router, const struct nk_cluster *cluster)
{
    uint32_t version = nk_cluster_version(cluster);
    router->upgrading = version != 0 && version < NK_REGISTRY_SINCE_VERSION;
    router->may_relay = nk_relay_supported(cluster);
    forget_missing(router, cluster);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (strcmp(member->role, GATEWAY_SHARDHOST) == 0 && member->incarnation != 0) {
            take_node(router, cluster, member);
        }
    }
    sort_homes(router);
    for (uint32_t i = 0; i < router->total_shards; i++) {
        router->routes[i].replica_count = 0;
    }
    for (size_t i = 0; i < nk_cluster_shard_count(cluster); i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard_at(cluster, i);
        if (shard->shard < router->total_shards) {
            take_shard(router, shard);
        }
    }
    router->generation++;
}

void gateway_router_set_reachable(struct gateway_router *router, uint32_t node, bool heard)
{
    if (router->nodes[node].heard != heard) {
        router->nodes[node].heard = heard;
        router->generation++;
    }
}

/* A term has one leader.  One that was deposed may say so only after its successor has told. */
void gateway_router_set_leader(struct gateway_router *router, uint32_t node, uint32_t shard,
                               uint64_t term)
{
    if (shard >= router->total_shards) {
        return; /* the system shard, or nonsense */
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

/* Smoothed: one slow answer moves no reads to another node. */
void gateway_router_record_round_trip(struct gateway_router *router, uint32_t node,
                                      uint64_t round_trip_us)
{
    struct gateway_node *measured = &router->nodes[node];
    uint64_t before_us = measured->round_trip_us;
    if (strcmp(measured->node_id, router->node_id) != 0) {
        measured->round_trip_us =
            before_us == 0 ? round_trip_us + 1 : (7 * before_us + round_trip_us) / 8 + 1;
    }
}

uint32_t gateway_router_pick(const struct gateway_router *router, uint32_t shard, uint32_t hint,
                             uint32_t attempt)
{
    NK_ASSERT(shard < router->total_shards);
    const struct gateway_route *route = &router->routes[shard];
    if (can_ask(router, hint)) {
        return hint;
    }
    if (can_ask(router, route->leader)) {
        return route->leader;
    }
    for (uint32_t i = 0; i < route->replica_count; i++) {
        uint32_t node = route->replicas[(attempt + i) % route->replica_count];
        if (can_ask(router, node)) {
            return node;
        }
    }
    if (route->replica_count > 0 || router->home_count == 0) {
        return GATEWAY_NODE_NONE;
    }
    uint8_t number[4];
    nk_put_u32(number, shard);
    uint64_t hash = nk_xxh64(nk_bytes_of(number, sizeof number), 0);
    size_t home = nk_jump_hash(hash, (uint32_t)router->home_count);
    for (size_t i = 0; i < router->home_count; i++) {
        uint32_t node = router->homes[(home + attempt + i) % router->home_count];
        if (can_ask(router, node)) {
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
        if (can_ask(router, node) &&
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
    return can_ask(router, router->routes[shard].leader);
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
        count += can_ask(router, route->replicas[i]) ? 1 : 0;
    }
    return route->replica_count == 0 || count > route->replica_count / 2;
}

uint32_t gateway_router_find(const struct gateway_router *router, const char *node_id)
{
    const struct gateway_node *node = nk_map_get(&router->places, nk_bytes_of_string(node_id));
    return node != NULL ? (uint32_t)(node - router->nodes) : GATEWAY_NODE_NONE;
}

/* A gossip process that has lost its memory lists nobody for a moment, so nodes that are heard
 * stay. One that goes keeps its place until the next update: requests that wait for it are ended
 * in between. */
static void forget_missing(struct gateway_router *router, const struct nk_cluster *cluster)
{
    for (uint32_t i = 0; i < router->node_count; i++) {
        struct gateway_node *node = &router->nodes[i];
        if (node->node_id[0] == '\0' || node->heard ||
            nk_cluster_member(cluster, node->node_id, GATEWAY_SHARDHOST) != NULL) {
            continue;
        }
        if (node->listed) {
            node->listed = false;
            node->state = NK_MEMBER_FAILED;
        } else {
            gateway_router_clear_leaders(router, i);
            nk_map_remove(&router->places, nk_bytes_of_string(node->node_id));
            *node = (struct gateway_node){0};
        }
    }
}

static void take_node(struct gateway_router *router, const struct nk_cluster *cluster,
                      const struct nk_cluster_member *member)
{
    uint32_t place = place_for(router, member->node_id);
    if (place == GATEWAY_NODE_NONE) {
        return; /* more shardhosts than a cluster may have members: the rest is not used */
    }
    struct gateway_node *node = &router->nodes[place];
    memcpy(node->node_id, member->node_id, sizeof node->node_id);
    memcpy(node->bus_address, member->bus_address, sizeof node->bus_address);
    node->listed = true;
    node->state = member->state;
    const struct nk_cluster_member *gateway =
        nk_cluster_member(cluster, member->node_id, GATEWAY_ROLE);
    memset(node->rpc_address, 0, sizeof node->rpc_address);
    if (gateway != NULL) {
        nk_cluster_rpc_address(gateway, node->rpc_address);
    }
}

static uint32_t place_for(struct gateway_router *router, const char *node_id)
{
    const struct gateway_node *own = nk_map_get(&router->places, nk_bytes_of_string(node_id));
    if (own != NULL) {
        return (uint32_t)(own - router->nodes);
    }
    uint32_t place = 0;
    while (place < router->node_count && router->nodes[place].node_id[0] != '\0') {
        place++;
    }
    if (place == NK_MEMBERS_MAX) {
        return GATEWAY_NODE_NONE;
    }
    router->node_count += place == router->node_count ? 1 : 0;
    nk_map_put(&router->places, nk_bytes_of_string(node_id), &router->nodes[place]);
    return place;
}

static void sort_homes(struct gateway_router *router)
{
    router->home_count = 0;
    for (uint32_t i = 0; i < router->node_count; i++) {
        if (!router->nodes[i].listed) {
            continue;
        }
        size_t at = router->home_count++;
        for (; at > 0; at--) {
            const char *before = router->nodes[router->homes[at - 1]].node_id;
            if (strcmp(before, router->nodes[i].node_id) < 0) {
                break;
            }
            router->homes[at] = router->homes[at - 1];
        }
        router->homes[at] = i;
    }
}

/* A replica whose node is not listed, or has lost the data, counts, too: it is one of the group. */
static void take_shard(struct gateway_router *router, const struct nk_cluster_shard *shard)
{
    struct gateway_route *route = &router->routes[shard->shard];
    for (size_t i = 0; i < shard->replica_count && i < NK_CLUSTER_REPLICAS_MAX; i++) {
        bool lost = (shard->lost >> i & 1) != 0;
        route->replicas[route->replica_count++] =
            lost ? GATEWAY_NODE_NONE : gateway_router_find(router, shard->replica_nodes[i]);
    }
}

static bool can_ask(const struct gateway_router *router, uint32_t node)
{
    return node < router->node_count && router->nodes[node].heard;
}
