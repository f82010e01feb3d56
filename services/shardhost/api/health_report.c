#include "services/shardhost/api/health_report.h"

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/service/node_condition.h"
#include "proto/frame.h"
#include "services/shardhost/api/host_problems.h"
#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/maintenance/keyspace_review.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/replica/read_index.h"
#include "services/shardhost/replica/shard_condition.h"
#include "services/shardhost/lifecycle/replica_id_writer.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/repair/rebuild.h"

#define MEMBER_FLAG(name) ((uint32_t)NORIKV__INTERNAL__V1__MEMBER_FLAG__MEMBER_FLAG_##name)

/* The repeated fields of a ReplicationReport while it is being built. */
struct report_arrays {
    struct nk_buf stores;
    struct nk_buf link_store;
    struct nk_buf link_age_us;
    struct nk_buf link_delay_us;
    struct nk_buf corrupt_shards;
    struct nk_buf shard;
    struct nk_buf term;
    struct nk_buf condition;
    struct nk_buf last_index;
    struct nk_buf member_count;
    struct nk_buf member;
    struct nk_buf member_lag;
    struct nk_buf registry;
    struct nk_buf configuration_id;
    struct nk_buf size_bytes;
    struct nk_buf avoided_stores;
    struct nk_buf postponed;
    struct nk_buf diverged;
    struct nk_buf leaving_member;

    /* Set if a shard in `condition` is not serving. */
    bool has_conditions;

    /* Set if a member of a reported group lacks an entry of its leader. */
    bool has_lag;
};

static void append_u32(struct nk_buf *array, uint32_t value)
{
    nk_buf_append(array, nk_bytes_of(&value, sizeof value));
}

static void append_u64(struct nk_buf *array, uint64_t value)
{
    nk_buf_append(array, nk_bytes_of(&value, sizeof value));
}

static uint32_t *as_u32(const struct nk_buf *array, size_t *out_count)
{
    *out_count = array->size / sizeof(uint32_t);
    return (uint32_t *)(void *)array->data;
}

static uint64_t *as_u64(const struct nk_buf *array, size_t *out_count)
{
    *out_count = array->size / sizeof(uint64_t);
    return (uint64_t *)(void *)array->data;
}

/* Returns the current conditions of this host as a bit mask. */
static uint32_t active_conditions(const struct host *host, const struct nk_problem_list *problems)
{
    const bool active[NK_CONDITION_COUNT] = {
        [NK_CONDITION_STOPPING] = host->stopping,
        [NK_CONDITION_DISK_STALLED] = disk_stalled(&host->disk),
        [NK_CONDITION_DISK_FULL] = host->disk.full,
        [NK_CONDITION_DISK_SLOW] = disk_is_slow(&host->disk),
        [NK_CONDITION_EVENT_LOOP_SLOW] = evacuation_loop_is_slow(host),
        [NK_CONDITION_LEADERS_DRAINED] = evacuation_drain(host).since_us != 0,
        [NK_CONDITION_REPLICAS_CORRUPT] = host->totals.quarantined_count > 0,
        [NK_CONDITION_SHARD_QUARANTINED] =
            nk_problem_find(problems, NK_PROBLEM(SHARD_QUARANTINED)) != NULL,
        [NK_CONDITION_STORE_FENCED] = fencing_is_fenced(host),
        [NK_CONDITION_REPLICAS_DIVERGED] = verification_diverged_count(host) > 0,
        [NK_CONDITION_REBUILD_NEEDS_SPACE] = rebuild_needs_space(host),
    };
    uint32_t conditions = 0;
    for (size_t i = 0; i < NK_CONDITION_COUNT; i++) {
        conditions |= (uint32_t)active[i] << i;
    }
    return conditions;
}

/* Returns the position of a store in the report's table of stores, adding it if necessary. */
static uint32_t intern_store(struct report_arrays *arrays, uint64_t store)
{
    size_t count;
    const uint64_t *stores = as_u64(&arrays->stores, &count);
    size_t position = 0;
    while (position < count && stores[position] != store) {
        position++;
    }
    if (position == count) {
        append_u64(&arrays->stores, store);
    }
    return (uint32_t)position;
}

/* Adds the Raft group of a local leader to the report. The group is skipped unless a quorum has
 * recently confirmed the leadership, because a deposed leader may have an outdated
 * configuration. */
static void add_group(const struct replica *replica, uint64_t now_ms, struct report_arrays *arrays)
{
    struct raft_status status;
    raft_get_status(replica->raft, now_ms, &status);
    if (!status.confirmed) {
        return;
    }
    const struct raft_configuration *configuration = raft_current_configuration(replica->raft);
    append_u32(&arrays->shard, replica->shard_id);
    append_u64(&arrays->term, status.term);
    enum nk_shard_condition condition = replica_shard_condition(replica);
    append_u32(&arrays->condition, condition);
    arrays->has_conditions |= condition != NK_SHARD_SERVING;
    append_u64(&arrays->last_index, status.last);
    append_u32(&arrays->member_count, (uint32_t)configuration->count);
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        bool replicating = raft_is_replicating(replica->raft, member->id);
        uint32_t flags = (member->before == RAFT_VOTER ? MEMBER_FLAG(OLD_VOTER) : 0) |
                         (member->after == RAFT_VOTER ? MEMBER_FLAG(NEW_VOTER) : 0) |
                         (member->after == RAFT_LEARNER ? MEMBER_FLAG(LEARNER) : 0) |
                         (replicating ? MEMBER_FLAG(REPLICATING) : 0);
        raft_index applied = raft_applied(replica->raft, member->id);
        append_u32(&arrays->member,
                   intern_store(arrays, member->store) * MEMBER_FLAG(LIMIT) + flags);
        arrays->has_lag |= applied < status.last;
        append_u64(&arrays->member_lag, status.last - nk_min_u64(applied, status.last));
    }
}

/* Returns the lowest age to report for a link. An ok-to-stop check, which is identified by its
 * start time, accepts only links that are younger than itself. The links therefore appear too old
 * for any check until a quorum has confirmed the leaders of the listed groups during the latest. */
static uint64_t link_age_min_us(const struct host *host,
                                const Norikv__Internal__V1__ReportRequest *request,
                                const struct report_arrays *arrays)
{
    size_t count;
    const uint32_t *shards = as_u32(&arrays->shard, &count);
    uint64_t started_us = request->request_sent_us - request->probe_age_max_us;
    for (size_t i = 0; i < count && request->probe_age_max_us != 0; i++) {
        if (!replica_confirm_leadership(host->by_shard[shards[i]], started_us | 1, NULL)) {
            return UINT64_MAX;
        }
    }
    return 0;
}

static void build_report(const struct host *host,
                         const Norikv__Internal__V1__ReportRequest *request,
                         struct report_arrays *arrays, Norikv__Internal__V1__ReplicationReport *out)
{
    uint64_t now_us = host_now_us(host);
    for (uint32_t id = 0; id < host->shard_count; id++) {
        const struct replica *replica = host->by_shard[id];
        if (replica == NULL || replica->state == REPLICA_REMOVED) {
            continue;
        }
        if (replica->state != REPLICA_RUNNING) {
            append_u32(&arrays->corrupt_shards, id);
        } else if (replica->is_leader) {
            add_group(replica, now_us / NK_US_PER_MS, arrays);
        }
    }
    uint64_t age_min_us = link_age_min_us(host, request, arrays);
    struct peers_link link;
    for (size_t position = 0; peers_next_working_link(host->peers, &position, &link);) {
        append_u64(&arrays->link_store, link.store);
        append_u64(&arrays->link_age_us,
                   nk_max_u64(now_us - nk_min_u64(link.probed_us, now_us), age_min_us));
        append_u64(&arrays->link_delay_us, link.delay_us);
    }
    struct nk_registry_version known = {request->registry_recovery, request->registry_index};
    if (nk_registry_version_compare(membership_version(host), known) > 0) {
        nk_cluster_registry_encode(membership_registry(host), NK_REGISTRY_SUMMARY,
                                   &arrays->registry);
    }
    out->request_sent_us = request->request_sent_us;
    out->store = host->identity.store;
    out->registry = (ProtobufCBinaryData){arrays->registry.size, arrays->registry.data};
    out->stores = as_u64(&arrays->stores, &out->n_stores);
    out->link_store = as_u64(&arrays->link_store, &out->n_link_store);
    out->link_age_us = as_u64(&arrays->link_age_us, &out->n_link_age_us);
    out->link_delay_us = as_u64(&arrays->link_delay_us, &out->n_link_delay_us);
    out->corrupt_shards = as_u32(&arrays->corrupt_shards, &out->n_corrupt_shards);
    out->shard = as_u32(&arrays->shard, &out->n_shard);
    out->term = as_u64(&arrays->term, &out->n_term);
    if (arrays->has_conditions) {
        out->condition = as_u32(&arrays->condition, &out->n_condition);
    }
    out->last_index = as_u64(&arrays->last_index, &out->n_last_index);
    out->member_count = as_u32(&arrays->member_count, &out->n_member_count);
    out->member = as_u32(&arrays->member, &out->n_member);
    out->member_lag = as_u64(&arrays->member_lag, &out->n_member_lag);
}

/* Describes the disk, and the groups that build_report has listed. */
static void build_placement_report(const struct host *host, struct report_arrays *arrays,
                                   Norikv__Internal__V1__PlacementReport *out)
{
    size_t count;
    const uint32_t *shards = as_u32(&arrays->shard, &count);
    for (size_t i = 0; i < count; i++) {
        const struct replica *replica = host->by_shard[shards[i]];
        append_u64(&arrays->size_bytes, replica_size_bytes(replica));
        const struct raft_configuration *members = raft_current_configuration(replica->raft);
        append_u64(&arrays->configuration_id, group_plan_configuration_id(members));
        size_t leaving = raft_member_position(members, members->leaving);
        append_u32(&arrays->leaving_member, leaving < members->count ? (uint32_t)leaving + 1 : 0);
        protobuf_c_boolean postponed = replica_move_is_postponed(replica);
        nk_buf_append(&arrays->postponed, nk_bytes_of(&postponed, sizeof postponed));
        protobuf_c_boolean diverged = replica->verification.diverged;
        nk_buf_append(&arrays->diverged, nk_bytes_of(&diverged, sizeof diverged));
    }
    out->postponed = (protobuf_c_boolean *)(void *)arrays->postponed.data;
    out->n_postponed = count;
    out->diverged = (protobuf_c_boolean *)(void *)arrays->diverged.data;
    out->n_diverged = count;
    out->leaving_member = as_u32(&arrays->leaving_member, &out->n_leaving_member);
    out->configuration_id = as_u64(&arrays->configuration_id, &out->n_configuration_id);
    out->size_bytes = as_u64(&arrays->size_bytes, &out->n_size_bytes);
    const struct nk_cluster_registry *registry = membership_registry(host);
    for (size_t i = 0; registry != NULL && i < registry->store_count; i++) {
        if (stalled_copies_avoid(host, registry->stores[i].store)) {
            append_u64(&arrays->avoided_stores, registry->stores[i].store);
        }
    }
    out->avoided_stores = as_u64(&arrays->avoided_stores, &out->n_avoided_stores);
    out->postpones_moves = planned_stops_exist(host);

    /* A snapshot that does not fit lowers the capacity, so that the planner moves replicas away. */
    uint64_t limit_bytes = disk_data_limit_bytes(&host->disk);
    out->data_limit_bytes =
        limit_bytes - nk_min_u64(copy_space_shortage(host).excess_bytes, limit_bytes);
    out->repair_limit_bytes = copy_space_repair_limit_bytes(host);
    out->data_bytes = host->disk.usage.data_bytes;
}

static void free_arrays(struct report_arrays *arrays)
{
    struct nk_buf *all[] = {
        &arrays->stores,         &arrays->link_store,       &arrays->link_age_us,
        &arrays->link_delay_us,  &arrays->corrupt_shards,   &arrays->shard,
        &arrays->term,           &arrays->condition,        &arrays->last_index,
        &arrays->member_count,   &arrays->member,           &arrays->member_lag,
        &arrays->registry,       &arrays->configuration_id, &arrays->size_bytes,
        &arrays->avoided_stores, &arrays->postponed,        &arrays->leaving_member,
        &arrays->diverged};
    for (size_t i = 0; i < NK_COUNT_OF(all); i++) {
        nk_buf_deinit(all[i]);
    }
}

/* Sets the hash of the lists that describe the shards, and omits these lists if the requester
 * already has them. `rows` are the lists of `positions`. */
static void omit_known_shards(Norikv__Internal__V1__ShardPositions *positions,
                              const struct report_arrays *arrays, const struct nk_buf *const *rows,
                              size_t row_count, uint64_t known_hash)
{
    Norikv__Internal__V1__ReplicationReport *report = positions->report;
    if (arrays->has_lag || report->placement != NULL) {
        return;
    }
    const struct nk_buf *groups[] = {&arrays->stores,      &arrays->shard,      &arrays->term,
                                     &arrays->condition,   &arrays->last_index, &arrays->member,
                                     &arrays->member_count};

    /* A new store on the same node must not appear unchanged. */
    report->shards_hash = report->store;
    for (size_t i = 0; i < NK_COUNT_OF(groups); i++) {
        report->shards_hash = nk_xxh64(nk_buf_bytes(groups[i]), report->shards_hash);
    }
    for (size_t i = 0; i < row_count; i++) {
        report->shards_hash = nk_xxh64(nk_buf_bytes(rows[i]), report->shards_hash);
    }
    report->shards_unchanged = known_hash != 0 && report->shards_hash == known_hash;
    if (report->shards_unchanged) {
        report->n_stores = report->n_shard = report->n_term = report->n_condition = 0;
        report->n_last_index = report->n_member_count = report->n_member = report->n_member_lag = 0;
        positions->n_shard = positions->n_commit_index = positions->n_last_applied = 0;
        positions->n_data_bytes = 0;
    }
}

/* Returns the total size of the data shards that this host leads. The gauges lag by a second, so
 * the shards are measured after a leader change, when the gauges would count the wrong shards. */
static Norikv__Internal__V1__DataSize measure_leader_size(struct host *host)
{
    Norikv__Internal__V1__DataSize size = NORIKV__INTERNAL__V1__DATA_SIZE__INIT;
    if (!host->leader_gauges_outdated) {
        size.keys = (uint64_t)nk_gauge_get(&host->metrics.leader_keys);
        size.bytes = (uint64_t)nk_gauge_get(&host->metrics.leader_data_bytes);
        return size;
    }
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        if (replica->is_leader && replica->shard_id < host->total_shards && replica->kv != NULL &&
            replica->metrics != NULL) {
            struct lsm_shape shape;
            lsm_get_shape(replica->db, &shape);
            size.keys += keyspace_review_total_keys(replica, &shape);
            size.bytes += shape.table_bytes + shape.memtable_bytes;
        }
    }
    return size;
}

/* Sends the ShardPositions with the given report, which was built from `arrays`. */
static void send_positions(struct host *host, struct caller caller, uint64_t known_hash,
                           const struct report_arrays *arrays,
                           Norikv__Internal__V1__ReplicationReport *report)
{
    struct nk_buf shards = {0};
    struct nk_buf committed = {0};
    struct nk_buf applied = {0};
    struct nk_buf sizes = {0};
    for (uint32_t i = 0; i < host->total_shards; i++) {
        struct nk_health_row *row = nk_health_row(host->context->health, i);
        if (row->is_leader) {
            append_u32(&shards, i);
            append_u64(&committed, row->commit_index);
            append_u64(&applied, row->last_applied);
            append_u64(&sizes, row->data_bytes);
        }
    }
    Norikv__Internal__V1__ShardPositions positions = NORIKV__INTERNAL__V1__SHARD_POSITIONS__INIT;
    positions.shard = as_u32(&shards, &positions.n_shard);
    positions.commit_index = as_u64(&committed, &positions.n_commit_index);
    positions.last_applied = as_u64(&applied, &positions.n_last_applied);
    positions.data_bytes = as_u64(&sizes, &positions.n_data_bytes);
    positions.disk_free_bytes = host->disk.free_bytes;
    positions.sync_us =
        (uint32_t)nk_min_u64(disk_commit_us(&host->disk, host_now_us(host)), UINT32_MAX);
    char conditions[NK_HEALTH_DETAIL_BYTES];
    struct nk_text text;
    nk_text_init(&text, conditions, sizeof conditions);
    evacuation_explain(host, &text);
    positions.degraded_reason = conditions;
    positions.report = report;
    struct nk_problem_list problems;
    struct nk_buf packed_problems = {0};
    nk_problem_list_init(&problems);
    host_problems_find(host, &problems);
    nk_problem_list_pack(&problems, &packed_problems);
    report->conditions = active_conditions(host, &problems);
    report->disk_reclaiming = disk_is_reclaiming(&host->disk);
    report->problems = (ProtobufCBinaryData){packed_problems.size, packed_problems.data};
    Norikv__Internal__V1__DataSize leader_size = measure_leader_size(host);
    positions.leader_size = &leader_size;
    const struct nk_buf *rows[] = {&shards, &committed, &applied, &sizes};
    omit_known_shards(&positions, arrays, rows, NK_COUNT_OF(rows), known_hash);
    replies_add(host->replies, caller, NK_OK, NULL, &positions.base);
    nk_problem_list_deinit(&problems);
    nk_buf_deinit(&packed_problems);
    nk_buf_deinit(&shards);
    nk_buf_deinit(&committed);
    nk_buf_deinit(&applied);
    nk_buf_deinit(&sizes);
}

void health_report_serve(struct host *host, struct caller caller, struct nk_bytes request)
{
    nk_arena_reset(&host->decode);
    const Norikv__Internal__V1__ReportRequest *query =
        (const Norikv__Internal__V1__ReportRequest *)nk_unpack(
            &norikv__internal__v1__report_request__descriptor, request, &host->decode);
    if (query == NULL) {
        replies_add(host->replies, caller, NK_INVALID, "malformed ReportRequest", NULL);
        return;
    }
    if (query->n_stopping_nodes > 0) {
        planned_stops_announce(host, query->stopping_nodes, query->n_stopping_nodes);
    }
    if (query->probe_age_max_us != 0) {
        peers_probe_links(host->peers, query->probe_age_max_us);
    }
    struct report_arrays arrays = {0};
    Norikv__Internal__V1__ReplicationReport report = NORIKV__INTERNAL__V1__REPLICATION_REPORT__INIT;
    build_report(host, query, &arrays, &report);
    Norikv__Internal__V1__PlacementReport placement = NORIKV__INTERNAL__V1__PLACEMENT_REPORT__INIT;
    if (query->placement) {
        build_placement_report(host, &arrays, &placement);
        report.placement = &placement;
    }
    send_positions(host, caller, query->known_shards_hash, &arrays, &report);
    free_arrays(&arrays);
}
