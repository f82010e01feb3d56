#include "services/admin/placement/observer.h"

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/placement/placement.h"
#include "common/registry/health_reports.h"
#include "common/service/copy_string.h"
#include "common/service/node_condition.h"
#include "proto/frame.h"
#include "services/admin/placement/downtime.h"

#define REPORT_TIMEOUT_US (5 * NK_US_PER_SEC)

/* After this time, a plan uses a host's previous report instead of waiting for the new one. */
#define REPORT_WAIT_US    NK_US_PER_SEC

/* The polling of one shardhost, whose node ID is in `call`. */
struct report_source {
    struct nk_list link;
    struct observer *observer;
    struct nk_call call;
    struct nk_buf request;
    bool pending;
    enum { SOURCE_NEW, SOURCE_REPORTING, SOURCE_FAILED } state;
};

struct observer {
    struct admin *admin;
    struct nk_health_reports reports;
    struct nk_list sources;
    uint64_t polled_us;

    struct downtime downtime;

    /* The saved downtime, and the epoch of the last value that was merged into `downtime`. */
    struct system_record *record;
    uint64_t loaded_epoch;
};

struct observer *observer_new(struct admin *admin)
{
    struct observer *observer = nk_alloc_zero(1, sizeof *observer);
    observer->admin = admin;
    nk_health_reports_init(&observer->reports, admin->identity.total_shards);
    nk_list_init(&observer->sources);
    observer->record = system_record_new(admin, &downtime_record_type);
    (void)system_record_refresh(observer->record);
    return observer;
}

static void free_source(struct report_source *source)
{
    if (source->pending) {
        nk_call_cancel(&source->call);
    }
    nk_health_reports_forget_host(&source->observer->reports, source->call.node_id);
    nk_list_remove(&source->link);
    nk_buf_deinit(&source->request);
    nk_free(source);
}

void observer_free(struct observer **observer)
{
    if (*observer == NULL) {
        return;
    }
    NK_LIST_FOR_EACH_SAFE (struct report_source, source, &(*observer)->sources, link) {
        free_source(source);
    }
    nk_health_reports_deinit(&(*observer)->reports);
    system_record_free(&(*observer)->record);
    nk_free(*observer);
    *observer = NULL;
}

uint64_t observer_tick(struct observer *observer)
{
    return system_record_tick(observer->record);
}

/* ---- Polling ---- */

static bool store_report(struct observer *observer, const char *node_id, struct nk_bytes response)
{
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 4 * NK_FRAME_BYTES_MAX);
    const Norikv__Internal__V1__ShardPositions *positions =
        (const Norikv__Internal__V1__ShardPositions *)nk_unpack(
            &norikv__internal__v1__shard_positions__descriptor, response, &arena);
    bool stored = positions != NULL && positions->report != NULL &&
                  nk_health_reports_add(&observer->reports, node_id, positions->report,
                                        admin_now_us(observer->admin));
    nk_bus_ban_stores(observer->admin->context->bus, &observer->reports.registry);
    nk_arena_deinit(&arena);
    return stored;
}

static void receive_report(struct nk_call *call, enum nk_err err, const char *,
                           struct nk_bytes response)
{
    struct report_source *source = NK_CONTAINER_OF(call, struct report_source, call);
    source->pending = false;
    if (err == NK_OK && store_report(source->observer, call->node_id, response)) {
        source->state = SOURCE_REPORTING;
    } else {
        source->state = SOURCE_FAILED;
        nk_health_reports_forget_host(&source->observer->reports, call->node_id);
    }
}

static void add_source(struct observer *observer, const char *node_id)
{
    NK_LIST_FOR_EACH (const struct report_source, source, &observer->sources, link) {
        if (strcmp(source->call.node_id, node_id) == 0) {
            return;
        }
    }
    struct report_source *source = nk_alloc_zero(1, sizeof *source);
    source->observer = observer;
    source->call = (struct nk_call){
        .callee = NK_CALLEE_SHARDHOST,
        .op = SHARD_OP(HEALTH_REPORT),
        .timeout_us = REPORT_TIMEOUT_US,
        .done = receive_report,
    };
    nk_copy_string(source->call.node_id, sizeof source->call.node_id, node_id);
    nk_list_append(&observer->sources, &source->link);
}

static void request_report(struct report_source *source)
{
    const struct observer *observer = source->observer;
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    request.request_sent_us = observer->polled_us;
    request.registry_recovery = observer->reports.registry.version.recovery;
    request.registry_index = observer->reports.registry.version.index;
    request.placement = true;
    nk_buf_clear(&source->request);
    nk_pack(&request.base, &source->request);
    source->call.request = nk_buf_bytes(&source->request);
    source->pending = true;
    nk_call_begin(observer->admin->calls, &source->call);
}

static bool is_listed(const struct nk_cluster_member *member)
{
    return member != NULL && member->store != 0 && member->state != NK_MEMBER_FAILED;
}

void observer_poll(struct observer *observer)
{
    const struct nk_cluster *cluster = nk_gossip_client_cluster(observer->admin->gossip_client);
    observer->polled_us = admin_now_us(observer->admin);
    for (size_t i = 0; i < nk_cluster_member_count(cluster); i++) {
        if (is_listed(nk_cluster_member_at(cluster, i))) {
            add_source(observer, nk_cluster_member_at(cluster, i)->node_id);
        }
    }
    NK_LIST_FOR_EACH_SAFE (struct report_source, source, &observer->sources, link) {
        if (!is_listed(nk_cluster_member(cluster, source->call.node_id, "shardhost"))) {
            free_source(source);
        } else if (!source->pending) {
            request_report(source);
        }
    }
}

/* The first report of a host is awaited until its request times out. The host would otherwise
 * appear to be down, and the plan would cancel the copies that it is receiving. */
uint64_t observer_wait_until_us(const struct observer *observer)
{
    /* A process that is about to crash again may complete only one round, so that round should
     * include the saved downtime. */
    bool loading = observer->downtime.count == 0 && system_record_value(observer->record) == NULL;
    uint64_t until_us = loading ? observer->polled_us + REPORT_WAIT_US : 0;
    NK_LIST_FOR_EACH (const struct report_source, source, &observer->sources, link) {
        if (source->pending && source->state != SOURCE_FAILED) {
            uint64_t wait_us = source->state == SOURCE_NEW ? REPORT_TIMEOUT_US : REPORT_WAIT_US;
            until_us = nk_max_u64(until_us, observer->polled_us + wait_us);
        }
    }
    return until_us;
}

/* ---- The planner's input ---- */

/* Returns the last report of a store, or NULL if the store is down. A full disk does not count as a
 * failure, because the planner has separate rules for it. */
static const struct nk_reported_host *find_working_host(const struct nk_health_reports *reports,
                                                        size_t position)
{
    const struct nk_store_record *record = &reports->registry.stores[position];
    const struct nk_reported_host *host = nk_health_reports_find_host(reports, record->node_id);
    bool working = host != NULL && host->store == record->store &&
                   !nk_node_conditions_block(host->conditions & ~NK_CONDITION(DISK_FULL));
    return working ? host : NULL;
}

static bool has_link(const struct nk_reported_host *host, uint64_t store)
{
    return store == host->store || nk_reported_host_link(host, store) != NULL;
}

/* Returns whether healthy replicas may be moved to a store. The store must have a link to every
 * other store that is up. Its node's previous store must also have been removed, because the
 * operator may otherwise have to restore the previous disk and discard this one. */
static bool is_reliable_target(const struct nk_health_reports *reports,
                               const struct planner_node *nodes, size_t position)
{
    const struct nk_reported_host *host = find_working_host(reports, position);
    for (size_t i = 0; host != NULL && i < reports->registry.store_count; i++) {
        const struct nk_store_record *other = &reports->registry.stores[i];
        if (other->state == NK_STORE_REPLACED && strcmp(other->node_id, host->node_id) == 0) {
            return false;
        }
        if (nk_store_in_service(other->state) && !nodes[i].down && !has_link(host, other->store)) {
            return false;
        }
    }
    return host != NULL;
}

static void capture_node(struct observer *observer, size_t position, struct planner_node *node)
{
    const struct nk_reported_host *host = find_working_host(&observer->reports, position);
    if (host == NULL) {
        node->down = true;
        return;
    }
    node->capacity_bytes = host->data_limit_bytes;
    node->repair_limit_bytes = host->repair_limit_bytes;
    node->used_bytes = host->data_bytes;
    node->disk_full = (host->conditions & NK_CONDITION(DISK_FULL)) != 0;
}

/* Placement does not wait for the record, because the system shard may be unavailable. */
static void capture_downtime(struct observer *observer, uint16_t system_leader,
                             struct planner_node *nodes)
{
    const struct admin *admin = observer->admin;
    const struct nk_cluster_registry *registry = &observer->reports.registry;
    uint64_t dead_after_ms = admin->config->placement.dead_after_ms;
    uint64_t wall_ms = nk_wall_ms(&admin->env->clock);

    /* The leader of the system shard is not isolated, because it would otherwise step down. */
    const struct nk_reported_host *witness =
        system_leader != PLANNER_NO_NODE ? find_working_host(&observer->reports, system_leader)
                                         : NULL;
    bool confirmed[NK_STORES_MAX];
    for (size_t i = 0; i < registry->store_count; i++) {
        confirmed[i] = witness != NULL && !has_link(witness, registry->stores[i].store);
    }
    downtime_observe(&observer->downtime, registry->stores, nodes, confirmed, registry->store_count,
                     admin_now_us(admin) / NK_US_PER_MS, dead_after_ms);
    Norikv__Internal__V1__DowntimeList *saved = system_record_value(observer->record);
    if (saved != NULL && observer->loaded_epoch != system_record_epoch(observer->record)) {
        observer->loaded_epoch = system_record_epoch(observer->record);
        downtime_load(&observer->downtime, saved, wall_ms, dead_after_ms);
    }
    if (saved != NULL && downtime_save(&observer->downtime, saved, wall_ms, dead_after_ms)) {
        (void)system_record_save(observer->record);
    }
    downtime_describe(&observer->downtime, dead_after_ms, nodes);
}

/* Determines the targets to which each leader cannot copy its shards. */
static void capture_avoided_targets(const struct nk_health_reports *reports,
                                    struct planner_node *nodes, struct observation *observation)
{
    const struct nk_cluster_registry *registry = &reports->registry;
    size_t count = registry->store_count;
    bool *avoided = nk_alloc_zero(count * count, sizeof *avoided);
    for (size_t from = 0; from < count; from++) {
        const struct nk_reported_host *host = find_working_host(reports, from);
        for (size_t to = 0; host != NULL && to < count; to++) {
            avoided[from * count + to] = !has_link(host, registry->stores[to].store);
        }
        for (size_t i = 0; host != NULL && i < host->avoided_count; i++) {
            const struct nk_store_record *record =
                nk_cluster_registry_find(registry, host->avoided_stores[i]);
            if (record != NULL) {
                size_t to = (size_t)(record - registry->stores);
                avoided[from * count + to] = true;
                nodes[to].copies_stalled = true;
            }
        }
    }
    observation->cluster.avoided_targets = avoided;
}

static bool is_caught_up(const struct nk_health_reports *reports,
                         const struct nk_reported_shard *reported,
                         const struct nk_reported_member *member)
{
    uint64_t lag_us =
        reported->reported_us - nk_min_u64(member->caught_up_us, reported->reported_us);
    if (member->caught_up_us == 0 || lag_us == 0) {
        return member->caught_up_us != 0;
    }
    const struct nk_reported_host *leader = find_working_host(reports, reported->leader);
    const struct nk_reported_link *link =
        leader != NULL
            ? nk_reported_host_link(leader, reports->registry.stores[member->store].store)
            : NULL;
    return caught_up_within_limit(lag_us, link != NULL ? link->delay_us : 0);
}

/* Returns false if the planner cannot represent the member. */
static bool add_replica(const struct nk_health_reports *reports,
                        const struct nk_reported_shard *reported,
                        const struct nk_reported_member *member, struct planner_shard *shard)
{
    bool voter = (member->flags & NK_REPORTED_FLAG(NEW_VOTER)) != 0;
    shard->joint |= voter != ((member->flags & NK_REPORTED_FLAG(OLD_VOTER)) != 0);
    if (!voter && (member->flags & NK_REPORTED_FLAG(LEARNER)) == 0) {
        return true;
    }
    for (size_t i = 0; i < shard->replica_count; i++) {
        if (shard->replicas[i].node == member->store) {
            return false;
        }
    }
    if (member->store == NK_REPORTED_UNKNOWN_STORE ||
        shard->replica_count == PLANNER_REPLICAS_MAX) {
        return false;
    }
    shard->replicas[shard->replica_count++] = (struct planner_replica){
        .node = member->store,
        .voter = voter,
        .leaving = (size_t)(member - reported->members) + 1 == reported->leaving_member,
        .lagging = !is_caught_up(reports, reported, member) ||
                   (member->flags & NK_REPORTED_FLAG(REPLICATING)) == 0,
    };
    return true;
}

static struct planner_shard capture_shard(const struct nk_health_reports *reports, uint32_t id)
{
    const struct nk_reported_shard *reported = &reports->shards[id];
    struct planner_shard shard = {
        .configuration_id = reported->configuration_id,
        .size_bytes = reported->size_bytes,
        .postponed = reported->postponed,
        .diverged = reported->diverged,
        .leader = PLANNER_NO_NODE,
    };
    for (size_t i = 0; i < reported->member_count; i++) {
        if (!add_replica(reports, reported, &reported->members[i], &shard)) {
            return (struct planner_shard){.leader = PLANNER_NO_NODE};
        }
    }

    /* The host still leads the shard only if its latest report included the shard. */
    const struct nk_reported_host *leader = find_working_host(reports, reported->leader);
    if (shard.replica_count > 0 && leader != NULL && leader->reported_us == reported->reported_us) {
        shard.leader = reported->leader;
    }
    return shard;
}

bool observer_capture(struct observer *observer, struct observation *out_observation)
{
    const struct nk_health_reports *reports = &observer->reports;
    if (reports->registry.store_count == 0) {
        return false;
    }
    nk_cluster_registry_copy(&reports->registry, &out_observation->registry);
    struct planner_node *nodes = nk_cluster_registry_planner_nodes(&out_observation->registry);
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        capture_node(observer, i, &nodes[i]);
    }
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        nodes[i].repairs_only = !is_reliable_target(reports, nodes, i);
    }
    struct planner_shard *shards = nk_alloc_zero(reports->total_shards + 1, sizeof *shards);
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        shards[id] = capture_shard(reports, id);
    }
    capture_downtime(observer, shards[reports->total_shards].leader, nodes);
    out_observation->postponed = false;
    for (size_t i = 0; i < reports->host_count; i++) {
        out_observation->postponed |= reports->hosts[i].postpones_moves;
    }

    /* Unless a node is about to stop, only a flush can postpone a move. */
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        shards[id].cannot_flush = shards[id].postponed && !out_observation->postponed;
    }
    out_observation->cluster = (struct planner_cluster){
        .now_ms = DOWNTIME_NOW_MS,
        .nodes = nodes,
        .node_count = reports->registry.store_count,
        .shards = shards,
        .shard_count = reports->total_shards + 1,
    };
    capture_avoided_targets(reports, nodes, out_observation);
    return true;
}

void observation_deinit(struct observation *observation)
{
    nk_free((void *)observation->cluster.nodes);
    nk_free((void *)observation->cluster.shards);
    nk_free((void *)observation->cluster.avoided_targets);
    nk_cluster_registry_deinit(&observation->registry);
    *observation = (struct observation){0};
}
