#include "services/gateway/health/cluster_health.h"

#include "common/base/alloc.h"
#include "common/base/map.h"
#include "common/service/node_condition.h"

/* The search for a quorum takes time exponential in the group size, so the size is limited. The
 * placement rules never produce a larger group. If a group does exceed the limit, it is reported as
 * at risk. */
#define SEARCH_MEMBERS_MAX (NK_REPLICAS_MAX + 1)

/* A set of members of one group. Bit i stands for member i. */
typedef uint32_t member_set;

struct store_view {
    /* The store's report, or NULL if there is no recent report. */
    const struct nk_reported_host *host;

    /* The index of the first registry record that has the same node ID as this store. */
    uint16_t node;
    bool stopping;
};

struct evaluation {
    const struct nk_health_reports *reports;
    const struct health_query *query;
    struct cluster_health *health;

    /* Reports with a timestamp at or before this time are ignored. */
    uint64_t cutoff_us;
    struct store_view *stores;

    /* A square matrix over reports->hosts. Element (i, j) is set if host i has probed host j. */
    bool *probed;

    /* For each node, the number of shards that are currently safe but would be at risk if that node
     * also stopped. */
    uint32_t *added_risk;
};

struct group {
    size_t count;
    size_t expected_replicas;
    member_set old_voters;
    member_set new_voters;
    member_set learners;
    member_set lost;
    member_set following;

    /* The members that are following the leader, or would be if their disks were not full. */
    member_set up_to_date;

    /* For each member that is following the leader, the set of members to which it has a working
     * link. The set includes the member itself. */
    member_set linked[NK_REPORTED_MEMBERS_MAX];
};

static size_t set_size(member_set set)
{
    size_t size = 0;
    for (; set != 0; set &= set - 1) {
        size++;
    }
    return size;
}

static bool contains(member_set set, size_t member)
{
    return (set >> member & 1) != 0;
}

/* ---- Stores and links ---- */

static void build_store_views(struct evaluation *evaluation)
{
    const struct nk_health_reports *reports = evaluation->reports;
    const struct nk_store_record *records = reports->registry.stores;
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        struct store_view *store = &evaluation->stores[i];
        const struct nk_reported_host *host =
            nk_health_reports_find_host(reports, records[i].node_id);
        if (host != NULL && host->store == records[i].store &&
            host->reported_us > evaluation->cutoff_us && records[i].state != NK_STORE_REMOVED) {
            store->host = host;
        }
        while (strcmp(records[store->node].node_id, records[i].node_id) != 0) {
            store->node++;
        }
        for (size_t k = 0; k < evaluation->query->stopping_count; k++) {
            store->stopping |= strcmp(evaluation->query->stopping[k], records[i].node_id) == 0;
        }
    }
}

/* Builds the matrix of working links. A host reports only the links that it considers to be
 * working, so the age of a link probe is checked only if the query sets `since_us`. */
static void build_link_matrix(struct evaluation *evaluation)
{
    const struct nk_health_reports *reports = evaluation->reports;
    uint64_t since_us = evaluation->query->since_us;
    struct nk_map hosts;
    nk_map_init(&hosts);
    for (size_t i = 0; i < reports->registry.store_count; i++) {
        const struct nk_reported_host *host = evaluation->stores[i].host;
        if (host != NULL) {
            (void)nk_map_put(&hosts, nk_map_key_u64(&host->store), (void *)host);
        }
    }
    for (size_t from = 0; from < reports->host_count; from++) {
        const struct nk_reported_host *host = &reports->hosts[from];
        for (size_t i = 0; i < host->link_count; i++) {
            const struct nk_reported_host *to =
                nk_map_get(&hosts, nk_map_key_u64(&host->links[i].store));
            if (to != NULL && (since_us == 0 || host->links[i].probed_us > since_us)) {
                evaluation->probed[from * reports->host_count + (size_t)(to - reports->hosts)] =
                    true;
            }
        }
    }
    nk_map_deinit(&hosts);
}

static bool are_linked(const struct evaluation *evaluation, size_t a, size_t b)
{
    const struct nk_health_reports *reports = evaluation->reports;
    if (evaluation->stores[a].host == NULL || evaluation->stores[b].host == NULL) {
        return false;
    }
    size_t from = (size_t)(evaluation->stores[a].host - reports->hosts);
    size_t to = (size_t)(evaluation->stores[b].host - reports->hosts);
    return a == b || (evaluation->probed[from * reports->host_count + to] &&
                      evaluation->probed[to * reports->host_count + from]);
}

static bool is_corrupt(const struct nk_reported_host *host, uint32_t shard)
{
    size_t low = 0;
    size_t high = host->corrupt_count;
    while (low < high) {
        size_t middle = low + (high - low) / 2;
        if (host->corrupt_shards[middle] < shard) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    return low < host->corrupt_count && host->corrupt_shards[low] == shard;
}

/* ---- Groups ---- */

static bool has_recent_leader(const struct evaluation *evaluation,
                              const struct nk_reported_shard *shard)
{
    if (shard->reported_us <= evaluation->cutoff_us) {
        return false;
    }
    const struct nk_reported_host *leader = evaluation->stores[shard->leader].host;
    uint64_t transfer_us = HEALTH_LEADER_TRANSFER_US +
                           HEALTH_LEADER_TRANSFER_ROUND_TRIPS * evaluation->reports->round_trip_us;
    return leader != NULL && leader->reported_us <= shard->reported_us + transfer_us;
}

/* Returns the progress cutoff for a follower. To be considered caught up, the follower must have
 * persisted all entries that the leader had at this time. The cutoff is earlier for a slow link,
 * but never precedes the start of an ok-to-stop check. */
static uint64_t progress_cutoff_us(const struct evaluation *evaluation, uint32_t id,
                                   uint64_t follower)
{
    const struct nk_reported_host *leader =
        evaluation->stores[evaluation->reports->shards[id].leader].host;
    const struct nk_reported_link *link = nk_reported_host_link(leader, follower);
    uint64_t allowance_us = link != NULL ? caught_up_link_allowance_us(link->delay_us) : 0;
    return nk_max_u64(evaluation->cutoff_us - nk_min_u64(allowance_us, evaluation->cutoff_us),
                      evaluation->query->since_us);
}

static bool is_following(const struct evaluation *evaluation, uint32_t id,
                         const struct nk_reported_member *member, uint32_t ignored_conditions)
{
    if (member->store == NK_REPORTED_UNKNOWN_STORE ||
        (member->flags & NK_REPORTED_FLAG(REPLICATING)) == 0) {
        return false;
    }

    /* Before nodes are stopped, the remaining members must have the current configuration, and must
     * accept puts. Reclaiming space does not affect the health, because it is usually brief. */
    const struct nk_reported_host *host = evaluation->stores[member->store].host;
    if (evaluation->query->stopping_count > 0 &&
        (member->caught_up_us < evaluation->reports->shards[id].configured_us ||
         (host != NULL && host->disk_reclaiming))) {
        return false;
    }
    uint64_t store = evaluation->reports->registry.stores[member->store].store;
    return member->caught_up_us > progress_cutoff_us(evaluation, id, store) &&
           are_linked(evaluation, member->store, evaluation->reports->shards[id].leader) &&
           !nk_node_conditions_block(host->conditions & ~ignored_conditions) &&
           !is_corrupt(host, id);
}

static void build_group(const struct evaluation *evaluation, uint32_t id, struct group *group)
{
    const struct nk_health_reports *reports = evaluation->reports;
    const struct nk_reported_shard *shard = &reports->shards[id];
    group->count = shard->member_count;
    for (size_t i = 0; i < group->count; i++) {
        const struct nk_reported_member *member = &shard->members[i];
        member_set bit = (member_set)1 << i;
        bool lost = member->store != NK_REPORTED_UNKNOWN_STORE &&
                    nk_store_is_lost(reports->registry.stores[member->store].state);
        group->old_voters |= (member->flags & NK_REPORTED_FLAG(OLD_VOTER)) != 0 ? bit : 0;
        group->new_voters |= (member->flags & NK_REPORTED_FLAG(NEW_VOTER)) != 0 ? bit : 0;
        group->learners |= (member->flags & NK_REPORTED_FLAG(LEARNER)) != 0 ? bit : 0;
        group->lost |= lost ? bit : 0;
        group->following |= is_following(evaluation, id, member, 0) ? bit : 0;
        group->up_to_date |=
            is_following(evaluation, id, member, NK_CONDITION(DISK_FULL)) ? bit : 0;
    }
    for (size_t i = 0; i < group->count; i++) {
        for (size_t k = 0; k <= i && contains(group->following, i); k++) {
            if (contains(group->following, k) &&
                are_linked(evaluation, shard->members[i].store, shard->members[k].store)) {
                group->linked[i] |= (member_set)1 << k;
                group->linked[k] |= (member_set)1 << i;
            }
        }
    }
}

/* A group with at most two replicas has only one voter, so its learner is counted as a full
 * replica. In a larger group, a learner is still being added and is not counted. */
static bool is_fully_replicated(const struct group *group)
{
    member_set replicas = group->new_voters | (group->expected_replicas <= 2 ? group->learners : 0);
    return set_size(replicas & group->following & ~group->lost) >= group->expected_replicas &&
           ((group->old_voters | group->new_voters) & ~group->following) == 0;
}

/* ---- Quorums ---- */

static bool is_majority(member_set members, member_set voters)
{
    return 2 * set_size(members & voters) > set_size(voters);
}

/* Returns whether `members` form a majority of the old voters, the new voters and
 * `future_voters`. */
static bool is_quorum(const struct group *group, member_set members, member_set future_voters)
{
    return is_majority(members, group->old_voters) && is_majority(members, group->new_voters) &&
           is_majority(members, future_voters);
}

static bool is_fully_linked(const struct group *group, member_set members)
{
    for (size_t i = 0; i < group->count; i++) {
        if (contains(members, i) && (members & ~group->linked[i]) != 0) {
            return false;
        }
    }
    return true;
}

/* Returns whether some subset of `remaining` forms a quorum in which every pair of members has a
 * working link. */
static bool has_linked_quorum(const struct group *group, member_set remaining,
                              member_set future_voters)
{
    for (member_set subset = remaining; subset != 0; subset = (subset - 1) & remaining) {
        if (is_quorum(group, subset, future_voters) && is_fully_linked(group, subset)) {
            return true;
        }
    }
    return false;
}

/* Returns whether `remaining` keeps a quorum after each membership change that the leader may start
 * automatically (see common/placement). The leader may remove voters that have lost their data,
 * promote any subset of the learners unless the result would be two voters, or complete a replica
 * move by replacing any voter with a surplus learner. */
static bool survives_membership_changes(const struct group *group, member_set remaining)
{
    member_set voters = group->new_voters & ~group->lost;
    member_set learners = group->learners & ~group->lost;
    if (group->lost != 0 && voters != 0 && !has_linked_quorum(group, remaining, voters)) {
        return false;
    }
    bool moving = set_size(voters | learners) > group->expected_replicas;
    for (member_set promoted = learners; promoted != 0; promoted = (promoted - 1) & learners) {
        member_set future = voters | promoted;
        if (set_size(future) > 2 && !has_linked_quorum(group, remaining, future)) {
            return false;
        }
        for (size_t i = 0; moving && set_size(promoted) == 1 && i < group->count; i++) {
            if (contains(voters, i) &&
                !has_linked_quorum(group, remaining, future & ~((member_set)1 << i))) {
                return false;
            }
        }
    }
    return true;
}

static enum shard_risk risk_without(const struct group *group, member_set stopped)
{
    member_set remaining = group->following & ~stopped;
    if (!is_quorum(group, remaining, group->new_voters)) {
        return SHARD_RISK_NO_QUORUM;
    }
    if (group->count > SEARCH_MEMBERS_MAX) {
        return SHARD_RISK_MEMBERSHIP_CHANGE;
    }
    if (!has_linked_quorum(group, remaining, group->new_voters)) {
        return SHARD_RISK_LINK_DOWN;
    }
    return survives_membership_changes(group, remaining) ? SHARD_RISK_NONE
                                                         : SHARD_RISK_MEMBERSHIP_CHANGE;
}

/* ---- The cluster ---- */

/* Returns the members that share a node with the given member. Returns 0 if an earlier member is on
 * that node, so that each node is considered only once. */
static member_set members_on_node(const struct evaluation *evaluation,
                                  const struct nk_reported_shard *shard, size_t member_index)
{
    uint16_t node = evaluation->stores[shard->members[member_index].store].node;
    member_set members = 0;
    for (size_t i = 0; i < shard->member_count; i++) {
        uint16_t store = shard->members[i].store;
        if (store != NK_REPORTED_UNKNOWN_STORE && evaluation->stores[store].node == node) {
            if (i < member_index) {
                return 0;
            }
            members |= (member_set)1 << i;
        }
    }
    return members;
}

static bool has_live_replica(const struct evaluation *evaluation,
                             const struct nk_reported_shard *shard, const char *node_id)
{
    for (size_t i = 0; i < shard->member_count; i++) {
        if (shard->members[i].store == NK_REPORTED_UNKNOWN_STORE) {
            continue;
        }
        const struct nk_store_record *record =
            &evaluation->reports->registry.stores[shard->members[i].store];
        if (!nk_store_is_lost(record->state) && strcmp(record->node_id, node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* If a group is below its replication factor, it may add a replica on a node that is about to stop,
 * even if that node has not joined the cluster yet. Each such replica would increase the quorum
 * size, so this function models it as a learner that is not following the leader. */
static void add_possible_learners(const struct evaluation *evaluation, uint32_t id,
                                  struct group *group)
{
    const struct nk_health_reports *reports = evaluation->reports;
    size_t factor = nk_cluster_registry_replication_factor(&reports->registry, id);
    size_t live = set_size((group->new_voters | group->learners) & ~group->lost);
    for (size_t i = 0; i < evaluation->query->stopping_count && live < factor &&
                       group->count < NK_REPORTED_MEMBERS_MAX;
         i++) {
        if (!has_live_replica(evaluation, &reports->shards[id], evaluation->query->stopping[i])) {
            group->learners |= (member_set)1 << group->count++;
            live++;
            group->expected_replicas = nk_max_size(group->expected_replicas, live);
        }
    }
}

static struct shard_health evaluate_shard(struct evaluation *evaluation, uint32_t id,
                                          size_t expected_replicas)
{
    const struct nk_reported_shard *shard = &evaluation->reports->shards[id];
    if (!has_recent_leader(evaluation, shard)) {
        return (struct shard_health){.replication = SHARD_REPLICATION_UNREPORTED,
                                     .risk = SHARD_RISK_NO_LEADER};
    }
    struct group group = {.expected_replicas = expected_replicas};
    build_group(evaluation, id, &group);
    member_set stopped = 0;
    for (size_t i = 0; i < group.count; i++) {
        uint16_t store = shard->members[i].store;
        if (store != NK_REPORTED_UNKNOWN_STORE) {
            stopped |= (member_set)evaluation->stores[store].stopping << i;
            evaluation->health->stores[store].following += contains(group.following, i);
            evaluation->health->stores[store].not_following += !contains(group.following, i);
            evaluation->health->stores[store].lag_entries += shard->members[i].lag_entries;
        }
    }
    struct group expanded = group;
    add_possible_learners(evaluation, id, &expanded);
    enum shard_risk risk = risk_without(&expanded, stopped);
    for (size_t i = 0; i < group.count && risk == SHARD_RISK_NONE; i++) {
        uint16_t store = shard->members[i].store;
        member_set node =
            store != NK_REPORTED_UNKNOWN_STORE ? members_on_node(evaluation, shard, i) : 0;
        if (node != 0 && risk_without(&group, stopped | node) != SHARD_RISK_NONE) {
            evaluation->added_risk[evaluation->stores[store].node]++;
        }
    }
    evaluation->health->single_copy += set_size(group.up_to_date) <= 1;
    enum shard_replication replication = is_fully_replicated(&group)
                                             ? SHARD_REPLICATION_HEALTHY
                                             : SHARD_REPLICATION_UNDER_REPLICATED;
    return (struct shard_health){.replication = replication, .risk = risk};
}

/* Returns whether a store is expected to respond to link probes. A fenced store does not respond
 * even if its network works. */
static bool should_be_linked(const struct evaluation *evaluation, size_t store)
{
    const struct nk_reported_host *host = evaluation->stores[store].host;
    return nk_store_in_service(evaluation->reports->registry.stores[store].state) && host != NULL &&
           (host->conditions & NK_CONDITION(STORE_FENCED)) == 0;
}

static void summarize_stores(const struct evaluation *evaluation)
{
    struct cluster_health *health = evaluation->health;
    const struct nk_store_record *records = evaluation->reports->registry.stores;
    health->at_risk_if_a_node_fails = health->at_risk;
    for (size_t i = 0; i < health->store_count; i++) {
        struct store_health *store = &health->stores[i];
        store->reporting = evaluation->stores[i].host != NULL;
        store->shards_at_risk =
            health->at_risk + evaluation->added_risk[evaluation->stores[i].node];
        if (store->shards_at_risk > health->at_risk_if_a_node_fails) {
            health->at_risk_if_a_node_fails = store->shards_at_risk;
        }
        if (!nk_store_in_service(records[i].state)) {
            continue;
        }
        health->absent_stores += !store->reporting;
        for (size_t k = 0; should_be_linked(evaluation, i) && k < health->store_count; k++) {
            store->links_down += should_be_linked(evaluation, k) && !are_linked(evaluation, i, k);
        }
    }
}

void cluster_health_evaluate(const struct nk_health_reports *reports,
                             const struct health_query *query, struct cluster_health *out_health)
{
    const struct nk_cluster_registry *registry = &reports->registry;
    struct cluster_health health = {
        .shards = nk_alloc_zero(reports->total_shards + 1, sizeof *health.shards),
        .stores = nk_alloc_zero(registry->store_count + 1, sizeof *health.stores),
        .store_count = registry->store_count,
    };
    uint64_t age_max_us = HEALTH_STALE_US + 2 * reports->congestion_us +
                          HEALTH_STALE_ROUND_TRIPS * reports->round_trip_us;
    uint64_t stale_us = query->now_us - nk_min_u64(query->now_us, age_max_us);
    struct evaluation evaluation = {
        .reports = reports,
        .query = query,
        .health = &health,
        .cutoff_us = nk_max_u64(stale_us, query->since_us),
        .stores = nk_alloc_zero(registry->store_count + 1, sizeof *evaluation.stores),
        .probed = nk_alloc_zero(reports->host_count * reports->host_count + 1, sizeof(bool)),
        .added_risk = nk_alloc_zero(registry->store_count + 1, sizeof *evaluation.added_risk),
    };
    build_store_views(&evaluation);
    build_link_matrix(&evaluation);
    size_t data_replicas = nk_cluster_registry_expected_replicas(registry, 0);
    size_t system_replicas = nk_cluster_registry_expected_replicas(registry, reports->total_shards);
    bool has_too_few_nodes = nk_cluster_registry_missing_nodes(registry) > 0;
    for (uint32_t id = 0; id <= reports->total_shards; id++) {
        struct shard_health shard = evaluate_shard(
            &evaluation, id, id < reports->total_shards ? data_replicas : system_replicas);
        if (has_too_few_nodes && shard.replication == SHARD_REPLICATION_HEALTHY) {
            shard.replication = SHARD_REPLICATION_UNDER_REPLICATED;
            shard.awaits_nodes = true;
        }
        health.shards[id] = shard;
        health.healthy += shard.replication == SHARD_REPLICATION_HEALTHY;
        health.under_replicated += shard.replication == SHARD_REPLICATION_UNDER_REPLICATED;
        health.unreported += shard.replication == SHARD_REPLICATION_UNREPORTED;
        health.at_risk += shard.risk != SHARD_RISK_NONE;
    }
    summarize_stores(&evaluation);
    nk_free(evaluation.stores);
    nk_free(evaluation.probed);
    nk_free(evaluation.added_risk);
    *out_health = health;
}

void cluster_health_deinit(struct cluster_health *health)
{
    nk_free(health->shards);
    nk_free(health->stores);
    *health = (struct cluster_health){0};
}
