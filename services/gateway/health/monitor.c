#include "services/gateway/health/monitor.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/utf8.h"
#include "common/observe/observe.h"
#include "proto/frame.h"
#include "services/gateway/health/cluster_health.h"
#include "services/gateway/health/health_events.h"
#include "services/gateway/health/problems.h"

/* Reports become stale over time without triggering an event, so health is reevaluated at least
 * this often. */
#define EVALUATION_INTERVAL_MAX_US (2 * NK_US_PER_SEC)

/* An evaluation visits every shard and every link between two nodes. The minimum interval between
 * evaluations grows by a millisecond for this many shards or links, which bounds the fraction of
 * event loop time that evaluations use. */
#define SHARDS_PER_MS              8
#define LINKS_PER_MS               32

/* The state of a shard according to the routing table and gossip. */
struct shard_route {
    bool ever_led;
    bool has_leader;
    bool written;
};

struct health_metrics {
    struct nk_gauge healthy;
    struct nk_gauge under_replicated;
    struct nk_gauge unavailable;
    struct nk_gauge unknown;
    struct nk_gauge at_risk;
    struct nk_gauge absent_nodes;
    struct nk_gauge links_down;
    struct nk_gauge conditions[NK_SHARD_CONDITION_COUNT];
    struct nk_gauge missing_nodes;
    struct nk_gauge nodes_without_zone;
};

struct health_monitor {
    const struct nk_service_context *context;
    uint32_t total_shards;
    struct nk_health_reports reports;
    struct health_events *events;
    struct health_metrics metrics;

    /* total_shards + 1 entries. The last entry is the system shard. */
    struct shard_route *routes;

    /* The nodes known to gossip, followed by the registered nodes that are unknown to gossip. */
    struct nk_health_node nodes[NK_HEALTH_NODES_MAX];
    size_t listed_count;
    size_t node_count;

    /* The result of the last evaluation. */
    struct cluster_health health;

    /* The input of problems_find. The monitor owns the arrays `unavailable` and `certificates`. */
    struct problem_facts facts;
    size_t certificate_capacity;

    /* The number of shardhosts that respond. */
    size_t reachable_count;

    /* For each of `nodes`, whether gossip suspects it or its shardhost does not respond. */
    bool suspected[NK_HEALTH_NODES_MAX];

    /* Set while gossip reports live shardhosts but none of them has joined a cluster. */
    bool awaiting_bootstrap;

    /* Set if the gRPC port has stopped sending heartbeats. */
    bool port_unresponsive;

    /* Set if the user list is missing or stale. */
    bool users_unavailable;
    bool stopping;

    /* Set if the reports or the routes have changed since `evaluated_us`. */
    bool changed;
    uint64_t evaluated_us;

    /* Set before the first evaluation, and if a node has become suspected since `evaluated_us`. The
     * next evaluation is then not delayed, because the published status may still be healthy. */
    bool urgent;
};

static void add_shard_gauge(struct nk_registry *registry, const char *state, struct nk_gauge *gauge)
{
    struct nk_metric metric = {
        .name = "cluster_shards",
        .help = "Number of shards by replication state, including the system shard.",
        .labels = {{"state", state}},
    };
    (void)nk_registry_add_gauge(registry, &metric, gauge);
}

static void add_condition_gauges(struct nk_registry *registry, struct health_metrics *metrics)
{
    for (enum nk_shard_condition condition = 0; condition < NK_SHARD_CONDITION_COUNT; condition++) {
        struct nk_metric metric = {
            .name = "cluster_shard_conditions",
            .help = "Number of shards by the condition that their leader last reported, including "
                    "the system shard. A shard without a recent report does not count as serving.",
            .labels = {{"condition", nk_shard_condition_code(condition)}},
        };
        (void)nk_registry_add_gauge(registry, &metric, &metrics->conditions[condition]);
    }
}

void health_monitor_open(const struct nk_service_context *context,
                         struct health_monitor **out_monitor)
{
    struct health_monitor *monitor = nk_alloc_zero(1, sizeof *monitor);
    monitor->context = context;
    monitor->total_shards = context->config->cluster.total_shards;
    monitor->routes = nk_alloc_zero(monitor->total_shards + 1, sizeof *monitor->routes);
    monitor->facts = (struct problem_facts){
        .reports = &monitor->reports,
        .health = &monitor->health,
        .unavailable = nk_alloc_zero(monitor->total_shards + 1, sizeof(bool)),
        .nodes = monitor->nodes,
        .suspected = monitor->suspected,
    };
    monitor->urgent = true;
    nk_health_reports_init(&monitor->reports, monitor->total_shards);
    health_events_open(&context->env->log, &monitor->events);
    struct health_metrics *metrics = &monitor->metrics;
    add_shard_gauge(context->metrics, "healthy", &metrics->healthy);
    add_shard_gauge(context->metrics, "under_replicated", &metrics->under_replicated);
    add_shard_gauge(context->metrics, "unavailable", &metrics->unavailable);
    add_shard_gauge(context->metrics, "unknown", &metrics->unknown);
    nk_registry_gauge(
        context->metrics, "cluster_shards_at_risk",
        "Largest number of shards that would be left without a quorum if any single node failed.",
        &metrics->at_risk);
    nk_registry_gauge(context->metrics, "cluster_absent_nodes",
                      "Number of cluster members that have not reported their status recently.",
                      &metrics->absent_nodes);
    nk_registry_gauge(context->metrics, "cluster_links_down",
                      "Number of pairs of running nodes that cannot exchange large packets.",
                      &metrics->links_down);
    add_condition_gauges(context->metrics, metrics);
    nk_registry_gauge(context->metrics, "cluster_missing_nodes",
                      "Number of nodes that must be added before every shard can have as many "
                      "replicas as it had earlier.",
                      &metrics->missing_nodes);
    nk_registry_gauge(context->metrics, "cluster_nodes_without_zone",
                      "Number of nodes that have no zone although other nodes have one.",
                      &metrics->nodes_without_zone);
    *out_monitor = monitor;
}

void health_monitor_close(struct health_monitor **monitor)
{
    health_events_close(&(*monitor)->events);
    nk_health_reports_deinit(&(*monitor)->reports);
    cluster_health_deinit(&(*monitor)->health);
    nk_free((*monitor)->routes);
    nk_free((*monitor)->facts.unavailable);
    nk_free((*monitor)->facts.certificates);
    nk_free(*monitor);
    *monitor = NULL;
}

const struct nk_health_reports *health_monitor_reports(const struct health_monitor *monitor)
{
    return &monitor->reports;
}

static bool has_registry(const struct health_monitor *monitor)
{
    return monitor->reports.registry.store_count > 0;
}

/* ---- Inputs ---- */

void health_monitor_set_congestion(struct health_monitor *monitor, uint64_t congestion_us)
{
    monitor->reports.congestion_us = congestion_us;
}

void health_monitor_set_round_trip(struct health_monitor *monitor, uint64_t round_trip_us)
{
    monitor->reports.round_trip_us = round_trip_us;
}

static struct nk_health_node *find_node(struct health_monitor *monitor, const char *node_id)
{
    for (size_t i = 0; i < monitor->node_count; i++) {
        if (strcmp(monitor->nodes[i].id, node_id) == 0) {
            return &monitor->nodes[i];
        }
    }
    return NULL;
}

/* Returns whether a shardhost responds. A lost frame is no evidence of a failure, and a large
 * cluster would rarely be healthy if it counted as one. */
static bool is_responding(const struct gateway_node *node)
{
    return node->reachable || node->resuming;
}

static bool is_node_reachable(const struct gateway_router *router, const char *node_id)
{
    uint32_t number = gateway_router_find(router, node_id);
    return number != GATEWAY_NODE_NONE && is_responding(gateway_router_node(router, number));
}

static bool is_node_suspected(const struct gateway_router *router, const char *node_id)
{
    uint32_t number = gateway_router_find(router, node_id);
    if (number == GATEWAY_NODE_NONE) {
        return false;
    }
    const struct gateway_node *node = gateway_router_node(router, number);
    return node->listed && (node->state != NK_MEMBER_ALIVE || !is_responding(node));
}

/* Replaces the list of nodes, and records which nodes are suspected. The details that a node has
 * reported, such as its free disk space, are preserved as long as the node is reachable. */
static void update_nodes(struct health_monitor *monitor, const struct nk_cluster *cluster,
                         const struct gateway_router *router)
{
    static const struct nk_cluster_view_client anonymous_reader = {.node_id = "", .address = ""};
    struct nk_health_node *nodes = nk_alloc(sizeof monitor->nodes);
    size_t count = nk_cluster_nodes(cluster, &anonymous_reader, nodes, NK_HEALTH_NODES_MAX);
    bool suspected[NK_HEALTH_NODES_MAX] = {false};
    for (size_t i = 0; i < count; i++) {
        const struct nk_health_node *previous = find_node(monitor, nodes[i].id);
        bool was_suspected = previous != NULL && monitor->suspected[previous - monitor->nodes];
        suspected[i] = is_node_suspected(router, nodes[i].id);
        monitor->urgent |= suspected[i] && !was_suspected;
        if (previous != NULL && is_node_reachable(router, nodes[i].id)) {
            nodes[i].has_details = previous->has_details;
            nodes[i].disk_free_bytes = previous->disk_free_bytes;
            nodes[i].sync_us = previous->sync_us;
            nodes[i].conditions = previous->conditions;
            nodes[i].leader_size = previous->leader_size;
            memcpy(nodes[i].degraded_reason, previous->degraded_reason,
                   sizeof previous->degraded_reason);
        }
    }
    memcpy(monitor->nodes, nodes, count * sizeof *nodes);
    memcpy(monitor->suspected, suspected, sizeof suspected);
    monitor->listed_count = count;
    monitor->node_count = count;
    nk_free(nodes);
}

static void update_shard_routes(struct health_monitor *monitor, const struct nk_cluster *cluster,
                                const struct gateway_router *router)
{
    for (uint32_t i = 0; i < monitor->total_shards; i++) {
        const struct nk_cluster_shard *shard = nk_cluster_shard(cluster, i);
        uint64_t term =
            nk_max_u64(gateway_router_route(router, i)->term, shard != NULL ? shard->term : 0);
        uint32_t leader = gateway_router_route(router, i)->leader;
        monitor->routes[i] = (struct shard_route){
            .ever_led = term != 0,
            .has_leader = gateway_router_has_leader(router, i),
            .written = shard != NULL && shard->written,
        };
        bool is_leader =
            leader != GATEWAY_NODE_NONE && gateway_router_node(router, leader)->is_local;
        struct nk_health_row *row = nk_health_row(monitor->context->health, i);
        atomic_store_explicit(&row->raft_term, term, memory_order_relaxed);
        atomic_store_explicit(&row->is_leader, is_leader, memory_order_relaxed);
    }
    const struct nk_cluster_shard *system = nk_cluster_shard(cluster, monitor->total_shards);
    monitor->routes[monitor->total_shards] = (struct shard_route){
        .ever_led = system != NULL,
        .has_leader = system != NULL && is_node_reachable(router, system->leader_node),
    };
}

static void add_certificate(struct health_monitor *monitor, const struct nk_cluster_member *member,
                            const char *setting, uint64_t expires_s)
{
    if (expires_s == 0 || member->state == NK_MEMBER_FAILED) {
        return;
    }
    monitor->facts.certificates =
        nk_grow(monitor->facts.certificates, monitor->facts.certificate_count,
                &monitor->certificate_capacity, sizeof *monitor->facts.certificates);
    struct expiring_certificate *added =
        &monitor->facts.certificates[monitor->facts.certificate_count++];
    *added = (struct expiring_certificate){.setting = setting, .expires_s = expires_s};
    memcpy(added->node_id, member->node_id, sizeof added->node_id);
}

static void update_certificates(struct health_monitor *monitor, const struct nk_cluster *cluster)
{
    monitor->facts.certificate_count = 0;
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        add_certificate(monitor, member, "tls.cert_file", member->certificate_expires_s);
        add_certificate(monitor, member, "tls.client_ca_file", member->client_ca_expires_s);
    }
}

void health_monitor_update_bootstrap(struct health_monitor *monitor,
                                     const struct nk_cluster *cluster)
{
    if (monitor->facts.bootstrapped) {
        return;
    }
    monitor->facts.bootstrapped = nk_cluster_total_shards(cluster) != 0;
    monitor->awaiting_bootstrap = false;
    monitor->changed = true;
    char memory[2 * NK_HEALTH_DETAIL_BYTES];
    struct nk_text detail;
    nk_text_init(&detail, memory, sizeof memory);
    for (size_t i = 0; !monitor->facts.bootstrapped && i < nk_cluster_member_count(cluster); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        monitor->awaiting_bootstrap |=
            member->state == NK_MEMBER_ALIVE && strcmp(member->role, "shardhost") == 0;
        if (detail.size == 0 && member->state == NK_MEMBER_ALIVE &&
            member->seeds_missing[0] != '\0') {
            nk_text_printf(&detail, "%s is waiting for these seeds: %s\n", member->node_id,
                           member->seeds_missing);
        }
    }
    nk_health_explain(monitor->context->health, memory);
}

size_t health_monitor_update_routes(struct health_monitor *monitor,
                                    const struct nk_cluster *cluster,
                                    const struct gateway_router *router)
{
    update_nodes(monitor, cluster, router);
    update_shard_routes(monitor, cluster, router);
    update_certificates(monitor, cluster);
    for (size_t i = monitor->reports.host_count; i-- > 0;) {
        if (!is_node_reachable(router, monitor->reports.hosts[i].node_id)) {
            nk_health_reports_forget_host(&monitor->reports, monitor->reports.hosts[i].node_id);
        }
    }
    monitor->reachable_count = 0;
    for (uint32_t i = 0; i < gateway_router_node_count(router); i++) {
        monitor->reachable_count += is_responding(gateway_router_node(router, i)) ? 1 : 0;
    }
    nk_health_set_cluster_version(monitor->context->health, nk_cluster_version(cluster));
    monitor->changed = true;
    return monitor->reachable_count;
}

static void record_positions(struct health_monitor *monitor, const char *node_id,
                             const Norikv__Internal__V1__ShardPositions *positions)
{
    for (size_t i = 0; i < positions->n_shard; i++) {
        if (positions->shard[i] < monitor->total_shards) {
            struct nk_health_row *row =
                nk_health_row(monitor->context->health, positions->shard[i]);
            atomic_store_explicit(&row->commit_index, positions->commit_index[i],
                                  memory_order_relaxed);
            atomic_store_explicit(&row->last_applied, positions->last_applied[i],
                                  memory_order_relaxed);
            atomic_store_explicit(&row->data_bytes,
                                  i < positions->n_data_bytes ? positions->data_bytes[i] : 0,
                                  memory_order_relaxed);
        }
    }
    struct nk_health_node *node = find_node(monitor, node_id);
    if (node != NULL) {
        node->has_details = true;
        node->disk_free_bytes = positions->disk_free_bytes;
        node->sync_us = positions->sync_us;
        node->conditions = positions->report->conditions;
        const Norikv__Internal__V1__DataSize *size = positions->leader_size;
        node->leader_size.keys = size != NULL ? size->keys : 0;
        node->leader_size.bytes = size != NULL ? size->bytes : 0;
        (void)snprintf(node->degraded_reason, sizeof node->degraded_reason, "%s",
                       positions->degraded_reason);
        nk_utf8_sanitize(node->degraded_reason);
    }
}

/* Returns whether the report's problems can be decoded. The status is derived from them, so a
 * report without readable problems is no evidence that its node is healthy. */
static bool has_readable_problems(const Norikv__Internal__V1__ReplicationReport *report,
                                  struct nk_arena *arena)
{
    return report->problems.len == 0 ||
           nk_unpack(&norikv__v1__get_problems_response__descriptor,
                     nk_bytes_of(report->problems.data, report->problems.len), arena) != NULL;
}

bool health_monitor_add_report(struct health_monitor *monitor, const char *node_id,
                               struct nk_bytes message, uint64_t now_us)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 16 * NK_KIB, 2 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ShardPositions *positions =
        (const Norikv__Internal__V1__ShardPositions *)nk_unpack(
            &norikv__internal__v1__shard_positions__descriptor, message, &arena);
    bool valid = positions != NULL && positions->n_commit_index == positions->n_shard &&
                 positions->n_last_applied == positions->n_shard && positions->report != NULL &&
                 has_readable_problems(positions->report, &arena) &&
                 nk_health_reports_add(&monitor->reports, node_id, positions->report, now_us);
    if (valid) {
        record_positions(monitor, node_id, positions);
        monitor->changed = true;
    }
    nk_arena_deinit(&arena);
    return valid;
}

void health_monitor_set_port_healthy(struct health_monitor *monitor, bool healthy)
{
    monitor->port_unresponsive = !healthy;
}

void health_monitor_set_pending_users(struct health_monitor *monitor, size_t unbound_count,
                                      size_t unconfirmed_count)
{
    monitor->changed |= monitor->facts.unbound_user_count != unbound_count ||
                        monitor->facts.unconfirmed_user_count != unconfirmed_count;
    monitor->facts.unbound_user_count = unbound_count;
    monitor->facts.unconfirmed_user_count = unconfirmed_count;
}

void health_monitor_set_users_current(struct health_monitor *monitor, bool current)
{
    monitor->users_unavailable = !current;
}

void health_monitor_stop(struct health_monitor *monitor)
{
    monitor->stopping = true;
}

/* ---- Results ---- */

/* Updates a data shard's entry in /health. A shard that is not serving is never shown as healthy,
 * and is listed even if it has not been written. */
static void publish_row(struct health_monitor *monitor, uint32_t id, enum nk_shard_health status)
{
    enum nk_shard_condition condition = monitor->reports.shards[id].condition;
    if (nk_shard_is_closed(condition)) {
        status = NK_SHARD_UNAVAILABLE;
    } else if (condition != NK_SHARD_SERVING) {
        status = status == NK_SHARD_HEALTHY ? NK_SHARD_DEGRADED : status;
    } else if (!monitor->routes[id].written) {
        status = NK_SHARD_UNUSED;
    }
    struct nk_health_row *row = nk_health_row(monitor->context->health, id);
    atomic_store_explicit(&row->condition, (int)condition, memory_order_relaxed);
    atomic_store_explicit(&row->status, (int)status, memory_order_relaxed);
}

/* Returns whether a shard has no report and the gateway has no route to its leader. If it has a
 * route but no report, its state is unknown. The state is also unknown before the cluster has
 * bootstrapped. */
static bool is_unavailable(const struct health_monitor *monitor,
                           const struct cluster_health *health, uint32_t id)
{
    const struct shard_route *route = &monitor->routes[id];
    return health->shards[id].replication == SHARD_REPLICATION_UNREPORTED && !route->has_leader &&
           (route->ever_led || has_registry(monitor));
}

/* Updates the per-shard entries of /health and counts the shards by state. */
static struct nk_health_replication publish_shards(struct health_monitor *monitor,
                                                   const struct cluster_health *health)
{
    nk_health_set_cluster_version_held(monitor->context->health,
                                       monitor->reports.registry.version_held);
    struct nk_health_replication summary = {
        .healthy = health->healthy,
        .under_replicated = health->under_replicated,
        .single_copy = health->single_copy,
        .at_risk_if_a_node_fails = health->at_risk_if_a_node_fails,
        .missing_nodes = (uint32_t)nk_cluster_registry_missing_nodes(&monitor->reports.registry),
        .nodes_without_zone =
            (uint32_t)nk_cluster_registry_missing_zones(&monitor->reports.registry),
    };
    for (uint32_t id = 0; id <= monitor->total_shards; id++) {
        enum shard_replication replication = health->shards[id].replication;
        enum nk_shard_health status =
            replication == SHARD_REPLICATION_HEALTHY ? NK_SHARD_HEALTHY : NK_SHARD_DEGRADED;
        monitor->facts.unavailable[id] = is_unavailable(monitor, health, id);
        if (monitor->facts.unavailable[id]) {
            status = NK_SHARD_UNAVAILABLE;
            if (summary.unavailable < NK_HEALTH_LISTED_SHARDS_MAX) {
                summary.first_unavailable[summary.unavailable] = id;
            }
            summary.unavailable++;
        } else if (replication == SHARD_REPLICATION_UNREPORTED) {
            summary.unknown++;
        }

        /* A shard counts as serving only while its leader confirms that. */
        enum nk_shard_condition condition = monitor->reports.shards[id].condition;
        summary.conditions[condition] +=
            condition != NK_SHARD_SERVING || replication != SHARD_REPLICATION_UNREPORTED;
        if (id < monitor->total_shards) {
            publish_row(monitor, id, status);
        }
    }
    nk_health_set_replication(monitor->context->health, &summary);
    return summary;
}

/* Returns whether the registry lists a replaced store for this node, or the node is running a store
 * that has not been added to the registry yet. */
static bool needs_previous_store(const struct nk_health_reports *reports,
                                 const struct nk_store_record *current)
{
    const struct nk_reported_host *host = nk_health_reports_find_host(reports, current->node_id);
    bool needed = host != NULL &&
                  nk_cluster_registry_state(&reports->registry, host->store) == NK_STORE_UNKNOWN;
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        const struct nk_store_record *record = &reports->registry.stores[i];
        needed |=
            record->state == NK_STORE_REPLACED && strcmp(record->node_id, current->node_id) == 0;
    }
    return needed;
}

/* Adds the state of each registered store to its node. Returns how many links are down. */
static uint32_t publish_nodes(struct health_monitor *monitor, const struct cluster_health *health)
{
    monitor->node_count = monitor->listed_count;
    for (size_t i = 0; i < monitor->node_count; i++) {
        monitor->nodes[i].registered = false;
    }
    uint32_t link_ends = 0;
    for (size_t i = 0; i < health->store_count; i++) {
        const struct nk_store_record *record = &monitor->reports.registry.stores[i];
        if (!nk_store_in_service(record->state)) {
            continue;
        }
        struct nk_health_node *node = find_node(monitor, record->node_id);
        if (node == NULL && monitor->node_count < NK_HEALTH_NODES_MAX) {
            node = &monitor->nodes[monitor->node_count++];
            *node = (struct nk_health_node){.role = "failed"};
            memcpy(node->id, record->node_id, sizeof record->node_id);
        }
        const struct store_health *store = &health->stores[i];
        link_ends += store->links_down;
        if (node != NULL) {
            node->registered = true;
            node->reporting = store->reporting;
            node->replicas_following = store->following;
            node->replicas_not_following = store->not_following;
            node->shards_at_risk = store->shards_at_risk;
            node->links_down = store->links_down;
            node->lag_entries = store->lag_entries;
            node->previous_store_needed = needs_previous_store(&monitor->reports, record);
        }
    }
    nk_health_set_nodes(monitor->context->health, monitor->nodes, monitor->node_count);
    return link_ends / 2;
}

/* Returns whether the cluster has data shards but none of them has a leader. */
static bool is_leaderless(const struct health_monitor *monitor)
{
    bool bootstrapped = has_registry(monitor);
    for (uint32_t id = 0; id < monitor->total_shards; id++) {
        if (monitor->routes[id].has_leader) {
            return false;
        }
        bootstrapped |= monitor->routes[id].ever_led;
    }
    return bootstrapped;
}

/* Returns whether the gateway reaches neither a majority of the nodes nor the leaders of half of
 * the data shards, so that another gateway can probably serve more requests. Neither test suffices
 * alone. Elections and unavailable shards affect all gateways alike, and a minority of the nodes
 * may lead all shards, for example after the other nodes have failed one at a time. */
static bool is_isolated(const struct health_monitor *monitor, const struct cluster_health *health)
{
    size_t members = 0;
    size_t reporting = 0;
    for (size_t i = 0; i < health->store_count; i++) {
        if (nk_store_in_service(monitor->reports.registry.stores[i].state)) {
            members++;
            reporting += health->stores[i].reporting;
        }
    }
    size_t led = 0;
    for (uint32_t id = 0; id < monitor->total_shards; id++) {
        led += monitor->routes[id].has_leader;
    }
    return members > 1 && 2 * reporting <= members && 2 * led < monitor->total_shards;
}

/* Returns the reason why the gateway cannot serve any request, or an empty string. */
static const char *out_of_service_reason(const struct health_monitor *monitor)
{
    if (monitor->stopping) {
        return "stopping";
    }
    if (monitor->port_unresponsive) {
        return "grpc-port";
    }
    if (monitor->reachable_count > 0 && !monitor->users_unavailable) {
        return "";
    }

    /* Before bootstrap, shardhosts and the user list are expected to be missing, so report the
     * pending bootstrap instead. */
    if (monitor->awaiting_bootstrap) {
        return "not-bootstrapped";
    }
    return monitor->reachable_count == 0 ? "no-shardhost" : "no-users";
}

/* Returns whether a change must be published without waiting for the next evaluation. */
static bool is_urgent(const struct health_monitor *monitor)
{
    return monitor->urgent ||
           strcmp(out_of_service_reason(monitor), monitor->facts.not_ready_reason) != 0;
}

/* Completes the facts after an evaluation, and publishes the status and the readiness. */
static void publish_status(struct health_monitor *monitor)
{
    struct problem_facts *facts = &monitor->facts;
    facts->node_count = monitor->node_count;
    facts->not_ready_reason = out_of_service_reason(monitor);
    facts->isolated = is_isolated(monitor, &monitor->health);
    facts->leaderless = is_leaderless(monitor);
    facts->now_s = nk_wall_ms(&monitor->context->env->clock) / NK_MS_PER_SEC;
    struct nk_problem_list list;
    nk_problem_list_init(&list);
    problems_find(facts, &list);
    const char *reason;
    enum nk_health_status status = nk_problems_status(list.items, list.count, &reason);
    nk_health_set(monitor->context->health, status, reason);
    nk_problem_list_deinit(&list);

    /* An isolated gateway still reports the state of the cluster in /health, because it cannot tell
     * a partition from the failure of the other nodes. */
    bool in_service = facts->not_ready_reason[0] == '\0';
    const char *not_ready = in_service && facts->isolated ? "isolated" : facts->not_ready_reason;
    nk_health_set_ready(monitor->context->health, not_ready[0] == '\0', not_ready);
}

static void evaluate_health(struct health_monitor *monitor, uint64_t now_us)
{
    struct cluster_health health;
    cluster_health_evaluate(&monitor->reports, &(struct health_query){.now_us = now_us}, &health);
    struct nk_health_replication summary = publish_shards(monitor, &health);
    uint32_t links_down = publish_nodes(monitor, &health);
    struct health_metrics *metrics = &monitor->metrics;
    nk_gauge_set(&metrics->healthy, summary.healthy);
    nk_gauge_set(&metrics->under_replicated, summary.under_replicated);
    nk_gauge_set(&metrics->unavailable, summary.unavailable);
    nk_gauge_set(&metrics->unknown, summary.unknown);
    nk_gauge_set(&metrics->at_risk, summary.at_risk_if_a_node_fails);
    nk_gauge_set(&metrics->absent_nodes, health.absent_stores);
    nk_gauge_set(&metrics->links_down, links_down);
    nk_gauge_set(&metrics->missing_nodes, summary.missing_nodes);
    nk_gauge_set(&metrics->nodes_without_zone, summary.nodes_without_zone);
    for (size_t i = 0; i < NK_SHARD_CONDITION_COUNT; i++) {
        nk_gauge_set(&metrics->conditions[i], summary.conditions[i]);
    }
    if (has_registry(monitor) && !monitor->stopping) {
        health_events_observe(monitor->events, &summary, monitor->nodes, monitor->node_count,
                              now_us);
    }
    cluster_health_deinit(&monitor->health);
    monitor->health = health;
    monitor->changed = false;
    monitor->urgent = false;
    monitor->evaluated_us = now_us;
    publish_status(monitor);
}

void health_monitor_publish(struct health_monitor *monitor, bool registered, uint64_t now_us)
{
    monitor->changed |= monitor->facts.has_gossip != registered;
    monitor->facts.has_gossip = registered;
    uint64_t link_count = monitor->node_count * monitor->node_count;
    uint64_t interval_min_ms = monitor->total_shards / SHARDS_PER_MS + link_count / LINKS_PER_MS;
    uint64_t interval_us =
        monitor->changed ? interval_min_ms * NK_US_PER_MS : EVALUATION_INTERVAL_MAX_US;
    if (is_urgent(monitor) ||
        now_us - monitor->evaluated_us >= nk_min_u64(interval_us, EVALUATION_INTERVAL_MAX_US)) {
        evaluate_health(monitor, now_us);
    }
}

void health_monitor_set_cluster(struct health_monitor *monitor, uint64_t short_id)
{
    monitor->facts.short_cluster_id = short_id;
}

void health_monitor_find_problems(struct health_monitor *monitor,
                                  const Norikv__V1__Placement *placement,
                                  const Norikv__V1__BackupStatus *backup, uint64_t now_us,
                                  struct nk_problem_list *list)
{
    /* Changes invalidate the facts until the next evaluation. */
    if (monitor->changed || is_urgent(monitor)) {
        evaluate_health(monitor, now_us);
    }
    struct problem_facts facts = monitor->facts;
    facts.placement = placement;
    facts.backup = backup;
    problems_find(&facts, list);
}

bool health_monitor_inspect(const struct health_monitor *monitor, struct nk_problem_list *list)
{
    if (monitor->changed || is_urgent(monitor)) {
        return false;
    }
    problems_find(&monitor->facts, list);
    return true;
}
