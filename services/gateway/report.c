#include "services/gateway/report.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/utf8.h"

static const char *missing_of(const struct gateway_report *report);
static bool show_row(struct gateway_report *report, uint32_t shard, uint64_t term, bool written,
                     const struct gateway_router *router);
static enum nk_shard_health health_of(const struct gateway_router *router, uint32_t shard);

void gateway_report_init(struct gateway_report *report, struct nk_health *health,
                         const char *node_id, uint32_t total_shards)
{
    *report = (struct gateway_report){
        .health = health, .node_id = node_id, .total_shards = total_shards, .changed = true};
}

/* A shardhost without a cluster has no replicas yet. */
static bool all_have_joined(const struct nk_cluster *cluster)
{
    static const uint8_t none[16];
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        if (member->store != 0 && memcmp(member->cluster_id, none, sizeof none) == 0) {
            return false;
        }
    }
    return true;
}

/* No shard can be used for the first time while the system shard has no leader. */
static bool has_system_leader(const struct nk_cluster *cluster, const struct gateway_router *router)
{
    const struct nk_cluster_shard *system = nk_cluster_shard(cluster, router->total_shards);
    return system != NULL ? system->leader_node[0] != '\0' : router->node_count <= 1;
}

static struct nk_health_node *find_node(struct gateway_report *report, const char *node_id)
{
    size_t i = 0;
    while (i < report->node_count && strcmp(report->nodes[i].id, node_id) != 0) {
        i++;
    }
    return i < report->node_count ? &report->nodes[i] : NULL;
}

/* What a shardhost has said of itself stays until it is silent. */
static void follow_nodes(struct gateway_report *report, const struct nk_cluster *cluster,
                         const struct gateway_router *router)
{
    static const struct nk_cluster_reader nobody = {"", ""};
    struct nk_health_node *nodes = nk_alloc(sizeof report->nodes);
    size_t count = nk_cluster_nodes(cluster, &nobody, nodes, NK_HEALTH_NODES_MAX);
    for (size_t i = 0; i < count; i++) {
        const struct nk_health_node *before = find_node(report, nodes[i].id);
        uint32_t number = gateway_router_find(router, nodes[i].id);
        if (before != NULL && number != GATEWAY_NODE_NONE && router->nodes[number].heard) {
            nodes[i].described = before->described;
            nodes[i].sync_us = before->sync_us;
            memcpy(nodes[i].trouble, before->trouble, sizeof before->trouble);
            memcpy(nodes[i].damaged, before->damaged, sizeof before->damaged);
        }
    }
    memcpy(report->nodes, nodes, count * sizeof *nodes);
    report->node_count = count;
    nk_free(nodes);
    nk_health_set_cluster_version(report->health, nk_cluster_version(cluster));
}

static void describe_node(struct gateway_report *report, const char *node_id,
                          const Norikv__Internal__V1__ShardPositions *positions)
{
    struct nk_health_node *node = find_node(report, node_id);
    if (node != NULL) {
        node->described = true;
        node->sync_us = positions->sync_us;
        (void)snprintf(node->trouble, sizeof node->trouble, "%s", positions->trouble);
        gateway_utf8_sanitize(node->trouble);
        (void)snprintf(node->damaged, sizeof node->damaged, "%s", positions->damaged);
        gateway_utf8_sanitize(node->damaged);
    }
}

void gateway_report_follow(struct gateway_report *report, const struct nk_cluster *cluster,
                           const struct gateway_router *router)
{
    follow_nodes(report, cluster, router);
    report->heard = 0;
    report->whole = all_have_joined(cluster) && has_system_leader(cluster, router);
    for (size_t i = 0; i < router->node_count; i++) {
        const struct gateway_node *node = &router->nodes[i];
        report->heard += node->heard ? 1 : 0;
        report->whole =
            report->whole && (!node->listed || (node->state == NK_MEMBER_ALIVE && node->heard));
    }
    size_t used = 0;
    size_t led = 0;
    for (uint32_t i = 0; i < router->total_shards; i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, i);
        uint64_t term = nk_max_u64(router->routes[i].term, shard != NULL ? shard->term : 0);
        bool written = shard != NULL && shard->written;
        report->whole = show_row(report, i, term, written, router) && report->whole;
        used += term != 0;
        led += term != 0 && gateway_router_has_leader(router, i);
    }
    report->leaderless = used > 0 && led == 0;
    report->changed = true;
}

void gateway_report_ask(struct gateway_report *report)
{
    report->troubles = report->troubles_again;
    report->troubles_again = (struct gateway_troubles){0};
    report->changed = true;
}

static void add_troubles(struct gateway_troubles *troubles,
                         const Norikv__Internal__V1__ShardPositions *positions)
{
    troubles->disk_full = troubles->disk_full || positions->disk_full;
    troubles->disk_stalled = troubles->disk_stalled || positions->disk_stalled;
    troubles->restoring = troubles->restoring || positions->restoring;
}

bool gateway_report_positions(struct gateway_report *report, const char *node_id,
                              struct nk_bytes message)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ShardPositions *positions =
        (const Norikv__Internal__V1__ShardPositions *)nk_unpack(
            &norikv__internal__v1__shard_positions__descriptor, message, &arena);
    bool valid = positions != NULL && positions->n_commit_index == positions->n_shard &&
                 positions->n_last_applied == positions->n_shard;
    for (size_t i = 0; valid && i < positions->n_shard; i++) {
        if (positions->shard[i] < report->total_shards) {
            struct nk_health_row *row = nk_health_row(report->health, positions->shard[i]);
            atomic_store_explicit(&row->commit_index, positions->commit_index[i],
                                  memory_order_relaxed);
            atomic_store_explicit(&row->last_applied, positions->last_applied[i],
                                  memory_order_relaxed);
        }
    }
    if (valid) {
        add_troubles(&report->troubles, positions);
        add_troubles(&report->troubles_again, positions);
        describe_node(report, node_id, positions);
        report->changed = true;
    }
    nk_arena_deinit(&arena);
    return valid;
}

void gateway_report_port(struct gateway_report *report, bool answers)
{
    report->changed = report->changed || report->port_silent == answers;
    report->port_silent = !answers;
}

void gateway_report_users(struct gateway_report *report, bool current)
{
    report->changed |= report->no_users == current;
    report->no_users = !current;
}

void gateway_report_stop(struct gateway_report *report)
{
    report->stopping = true;
    report->changed = true;
}

static bool has_damaged(const struct gateway_report *report)
{
    bool damaged = false;
    for (size_t i = 0; i < report->node_count; i++) {
        damaged = damaged || report->nodes[i].damaged[0] != '\0';
    }
    return damaged;
}

void gateway_report_show(struct gateway_report *report, bool registered)
{
    if (!report->changed && report->registered == registered) {
        return;
    }
    report->registered = registered;
    report->changed = false;
    nk_health_set_nodes(report->health, report->nodes, report->node_count);
    const char *missing = missing_of(report);
    bool serves = missing[0] == '\0';
    nk_health_set_ready(report->health, serves, missing);
    if (!serves) {
        nk_health_set(report->health, NK_UNHEALTHY, missing);
    } else if (has_damaged(report)) { /* first: it does not end by itself */
        nk_health_set(report->health, NK_DEGRADED, "shard-quarantined");
    } else if (report->leaderless) {
        nk_health_set(report->health, NK_UNHEALTHY, "no-leaders");
    } else if (report->troubles.restoring) {
        nk_health_set(report->health, NK_DEGRADED, "restoring");
    } else if (!registered) {
        nk_health_set(report->health, NK_DEGRADED, "no-gossip");
    } else if (!report->whole) {
        nk_health_set(report->health, NK_DEGRADED, "cluster-not-whole");
    } else if (report->troubles.disk_stalled) {
        nk_health_set(report->health, NK_DEGRADED, "disk-stalled");
    } else if (report->troubles.disk_full) {
        nk_health_set(report->health, NK_DEGRADED, "disk-full");
    } else {
        nk_health_set(report->health, NK_HEALTHY, "");
    }
}

/* What keeps this gateway from serving; "" nothing does. */
static const char *missing_of(const struct gateway_report *report)
{
    if (report->stopping) {
        return "stopping";
    }
    if (report->port_silent) {
        return "grpc-port";
    }
    return report->heard == 0 ? "no-shardhost" : report->no_users ? "no-users" : "";
}

/* Updates the shard's row in /health, which is shown only if the shard has been written. A `term`
 * of 0 means that the shard has no group. Returns false if its leader or a replica is missing. */
static bool show_row(struct gateway_report *report, uint32_t shard, uint64_t term, bool written,
                     const struct gateway_router *router)
{
    enum nk_shard_health status = term != 0 ? health_of(router, shard) : NK_SHARD_UNUSED;
    uint32_t leader = router->routes[shard].leader;
    bool is_leader =
        leader != GATEWAY_NODE_NONE && strcmp(router->nodes[leader].node_id, report->node_id) == 0;
    struct nk_health_row *row = nk_health_row(report->health, shard);
    atomic_store_explicit(&row->status, (int)(written ? status : NK_SHARD_UNUSED),
                          memory_order_relaxed);
    atomic_store_explicit(&row->raft_term, term, memory_order_relaxed);
    atomic_store_explicit(&row->is_leader, is_leader, memory_order_relaxed);
    return status == NK_SHARD_HEALTHY || status == NK_SHARD_UNUSED;
}

static enum nk_shard_health health_of(const struct gateway_router *router, uint32_t shard)
{
    if (!gateway_router_has_leader(router, shard)) {
        return NK_SHARD_UNAVAILABLE;
    }
    const struct gateway_route *route = &router->routes[shard];
    for (uint32_t i = 0; i < route->replica_count; i++) {
        uint32_t node = route->replicas[i];
        if (node == GATEWAY_NODE_NONE || router->nodes[node].state != NK_MEMBER_ALIVE) {
            return NK_SHARD_DEGRADED;
        }
    }
    return NK_SHARD_HEALTHY;
}
