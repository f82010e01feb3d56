#include "tests/sim/cluster/operator/oracle.h"

#include <inttypes.h>

#include "common/base/alloc.h"
#include "services/shardhost/engine/raft/raft.h"
#include "services/shardhost/shardhost.h"

/* The observed state of one shard's Raft group. */
struct group {
    /* The highest term in which a leader was seen, or 0, and the store of that leader. */
    uint64_t term;
    uint64_t leader_store;

    /* The last configuration in the log of that leader. */
    struct raft_configuration configuration;

    /* The term and the last configuration of the newest leader on a lost machine that has returned
     * before its ban. They are separate because a recovery may still discard that leader's log. */
    uint64_t returned_term;
    struct raft_configuration returned_configuration;

    /* The highest commit index of any replica, and that replica's term at the time. */
    uint64_t commit;
    uint64_t commit_term;

    /* The term in which a recovery last restarted the group, or 0. */
    uint64_t restart_term;

    /* The last time at which the group had a leader and its expected number of connected replicas,
     * or 0. */
    uint64_t healthy_us;
};

struct oracle {
    struct scenario *scenario;
    struct sim_world *world;

    /* The number of data shards plus one for the system shard. */
    uint32_t group_count;
    struct group *groups;

    /* Maps a shard and a term to the leader's machine number plus one. */
    struct nk_map leaders;

    /* Two sets of store IDs. `detached` contains the stores whose disks were ever wiped, unmounted
     * or retired. `marked_lost` contains the stores that any version of the registry has listed as
     * replaced or removed. */
    struct nk_map detached;
    struct nk_map marked_lost;

    bool has_cluster;
    uint8_t cluster_id[16];
    struct nk_cluster_registry registry;

    /* The lowest replication factor that any version of the registry has had. */
    size_t lowest_factor;

    /* Element [i][j] is the last time at which machine i could replicate to machine j, or 0.
     * Element [i][i] is the last time at which the shardhost of machine i was running. */
    uint64_t linked_us[SIM_NODES_MAX][SIM_NODES_MAX];

    /* Element i is the last time at which the shardhost of machine i was stopped, or was
     * partitioned from a member. */
    uint64_t unreachable_us[SIM_NODES_MAX];

    /* The time at which the operator sent its latest ok-to-stop request. */
    uint64_t stop_request_us;
};

struct oracle *oracle_open(struct scenario *scenario)
{
    struct oracle *oracle = nk_alloc_zero(1, sizeof *oracle);
    oracle->scenario = scenario;
    oracle->world = scenario->world;
    oracle->lowest_factor = scenario->world->config.cluster.replication_factor;
    oracle->group_count = scenario->world->config.cluster.total_shards + 1;
    oracle->groups = nk_alloc_zero(oracle->group_count, sizeof *oracle->groups);
    nk_map_init(&oracle->leaders);
    nk_map_init(&oracle->detached);
    nk_map_init(&oracle->marked_lost);
    return oracle;
}

void oracle_close(struct oracle **oracle)
{
    nk_map_deinit(&(*oracle)->leaders);
    nk_map_deinit(&(*oracle)->detached);
    nk_map_deinit(&(*oracle)->marked_lost);
    nk_cluster_registry_deinit(&(*oracle)->registry);
    nk_free((*oracle)->groups);
    nk_free(*oracle);
    *oracle = NULL;
}

static void add_store(struct nk_map *set, uint64_t store)
{
    (void)nk_map_put(set, nk_bytes_of(&store, sizeof store), set);
}

static bool has_store(struct nk_map *set, uint64_t store)
{
    return nk_map_get(set, nk_bytes_of(&store, sizeof store)) != NULL;
}

void oracle_record_detached(struct oracle *oracle, uint64_t store)
{
    add_store(&oracle->detached, store);
}

void oracle_record_restart(struct oracle *oracle, uint32_t shard, uint64_t term)
{
    oracle->groups[shard].restart_term = term;
    oracle->groups[shard].commit = 0;
    oracle->groups[shard].returned_term = 0;
}

const struct nk_cluster_registry *oracle_registry(const struct oracle *oracle)
{
    return &oracle->registry;
}

bool oracle_has_cluster(const struct oracle *oracle)
{
    return oracle->has_cluster;
}

/* ---- Observations of one shardhost ---- */

static void observe_cluster_id(struct oracle *oracle, const struct machine *machine,
                               const uint8_t cluster_id[16])
{
    bool foreign = machine->node->kind == SIM_NODE_FOREIGN;
    if (!foreign && !oracle->has_cluster) {
        oracle->has_cluster = true;
        memcpy(oracle->cluster_id, cluster_id, sizeof oracle->cluster_id);
    }
    bool is_first_cluster = memcmp(oracle->cluster_id, cluster_id, sizeof oracle->cluster_id) == 0;
    if (is_first_cluster == foreign) {
        sim_fail(oracle->world, foreign ? SIM_CHECK_ISOLATION : SIM_CHECK_CLUSTER,
                 "%s has joined the wrong cluster", machine->node->node_id);
    }
}

static bool lists_store(const struct raft_configuration *configuration, uint64_t store)
{
    for (size_t i = 0; i < configuration->count; i++) {
        if (configuration->members[i].store == store) {
            return true;
        }
    }
    return false;
}

static const struct raft_configuration *newest_configuration(const struct group *group)
{
    return group->returned_term > group->term ? &group->returned_configuration
                                              : &group->configuration;
}

/* Checks a store's transitions into and out of the decommissioning state. A store that no group
 * lists anymore may be removed although its disk is still mounted. */
static void observe_decommission(struct oracle *oracle, const struct nk_cluster_registry *registry,
                                 const struct nk_store_record *record)
{
    enum nk_store_state previous = nk_cluster_registry_state(&oracle->registry, record->store);
    if (previous == NK_STORE_ACTIVE && record->state == NK_STORE_DECOMMISSIONING) {
        scenario_count(oracle->scenario, ACTION_DECOMMISSION);
        if (nk_cluster_registry_count(registry, NK_STORE_ACTIVE) <
            registry->settings.replication_factor) {
            sim_fail(oracle->world, SIM_CHECK_EVICTION, "too few nodes remain to decommission %s",
                     record->node_id);
        }
    } else if (previous == NK_STORE_DECOMMISSIONING && record->state == NK_STORE_ACTIVE) {
        scenario_count(oracle->scenario, ACTION_CANCEL_DECOMMISSION);
    } else if (previous == NK_STORE_DECOMMISSIONING && record->state == NK_STORE_REMOVED) {
        for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
            if (lists_store(newest_configuration(&oracle->groups[shard]), record->store)) {
                return;
            }
        }
        scenario_count(oracle->scenario, ACTION_DECOMMISSIONED);
        oracle_record_detached(oracle, record->store);
    }
}

static void observe_replication_factor(struct oracle *oracle, uint64_t factor)
{
    if ((oracle->scenario->requested_factors >> factor & 1) == 0) {
        sim_fail(oracle->world, SIM_CHECK_REPAIR,
                 "the operator never requested a replication factor of %" PRIu64, factor);
    }
    if (oracle->registry.store_count > 0 &&
        factor != oracle->registry.settings.replication_factor) {
        scenario_count(oracle->scenario, ACTION_SET_FACTOR);
    }
    oracle->lowest_factor = nk_min_size(oracle->lowest_factor, factor);
}

/* Returns whether a shardhost may still have evidence that the store is unreachable. */
static bool was_recently_unreachable(const struct oracle *oracle, uint64_t store)
{
    for (size_t i = 0; i < oracle->world->node_count; i++) {
        if (oracle->scenario->machines[i].store == store &&
            oracle->world->now_us - oracle->unreachable_us[i] <= ORACLE_HEALTH_DELAY_US) {
            return true;
        }
    }
    return false;
}

/* Returns whether a lost machine has returned and regained the node ID of its unreachable
 * replacement. */
static bool is_displaced(const struct oracle *oracle, const struct nk_cluster_registry *registry,
                         const struct nk_store_record *record)
{
    const struct nk_store_record *current =
        nk_cluster_registry_find_node(registry, record->node_id);
    if (record->state != NK_STORE_REPLACED || current == NULL ||
        !was_recently_unreachable(oracle, record->store)) {
        return false;
    }
    machine_set lost = machines_of_kind(oracle->scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &lost)) != NULL;) {
        if (machine->store == current->store) {
            return true;
        }
    }
    return false;
}

static void observe_lost_store(struct oracle *oracle, const struct nk_store_record *record)
{
    add_store(&oracle->marked_lost, record->store);
    if (!has_store(&oracle->detached, record->store)) {
        sim_fail(oracle->world, SIM_CHECK_EVICTION,
                 "the registry marks store %" PRIx64 " of %s as lost, but it is in use",
                 record->store, record->node_id);
    }
}

static void observe_registry(struct oracle *oracle, const struct nk_cluster_registry *registry)
{
    if (nk_registry_version_compare(registry->version, oracle->registry.version) <= 0) {
        /* If the only store that saved a recovery's registry is lost, the next attempt issues the
         * same version with more bans. */
        for (size_t i = 0; registry->version.index == 0 && i < registry->store_count; i++) {
            if (registry->stores[i].banned) {
                observe_lost_store(oracle, &registry->stores[i]);
            }
        }
        return;
    }
    sim_trace(oracle->world, "registry", "", registry->version.index);
    observe_replication_factor(oracle, registry->settings.replication_factor);
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        observe_decommission(oracle, registry, record);
        if (!nk_store_is_lost(record->state)) {
            if (nk_cluster_registry_state(&oracle->registry, record->store) == NK_STORE_REPLACED) {
                scenario_count(oracle->scenario, ACTION_REMOUNT_REPLACED);
            }
            continue;
        }
        if (is_displaced(oracle, registry, record)) {
            oracle_record_detached(oracle, record->store);
        }
        observe_lost_store(oracle, record);
    }
    nk_cluster_registry_deinit(&oracle->registry);
    nk_cluster_registry_copy(registry, &oracle->registry);
}

static bool is_being_evicted(const struct raft_member *member)
{
    return member->before == RAFT_VOTER && member->after == RAFT_NO_MEMBER;
}

static bool was_being_evicted(const struct group *group, raft_id id)
{
    for (size_t i = 0; i < group->configuration.count; i++) {
        if (group->configuration.members[i].id == id) {
            return is_being_evicted(&group->configuration.members[i]);
        }
    }
    return false;
}

/* Returns whether a joint configuration keeps as many replicas as the group had or needs. A member
 * that the same change adds does not count, because it has no data yet. */
static bool preserves_redundancy(const struct oracle *oracle, uint32_t shard,
                                 const struct raft_configuration *configuration)
{
    size_t old_voters = 0;
    size_t remaining = 0;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        old_voters += member->before == RAFT_VOTER;
        remaining += member->before != RAFT_NO_MEMBER && member->after != RAFT_NO_MEMBER;
    }
    size_t needed = shard + 1 < oracle->group_count
                        ? oracle->lowest_factor
                        : nk_min_size(nk_cluster_registry_count(&oracle->registry, NK_STORE_ACTIVE),
                                      nk_min_size(oracle->lowest_factor, 3));
    return remaining >= nk_min_size(old_voters, needed);
}

/* Checks that every removal of a voter is justified. The scenario corrupts no files, so a leader
 * may treat a voter as lost only if the registry has marked its store as replaced or removed. Any
 * other voter must be surplus or have a replacement. */
static void check_evictions(struct oracle *oracle, const struct machine *leader, uint32_t shard,
                            const struct shardhost_replica *replica)
{
    const struct raft_configuration *configuration = replica->configuration;
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (!is_being_evicted(member) || was_being_evicted(&oracle->groups[shard], member->id)) {
            continue;
        }
        scenario_count(oracle->scenario, ACTION_EVICTION);
        if (!has_store(&oracle->marked_lost, member->store) &&
            ((replica->lost >> i & 1) != 0 ||
             !preserves_redundancy(oracle, shard, configuration))) {
            sim_fail(oracle->world, SIM_CHECK_EVICTION,
                     "%s evicted the voter on store %" PRIx64
                     " from shard %u, but the registry does not mark the store as lost",
                     leader->node->node_id, member->store, shard);
        }
    }
}

/* Checks that the shard has only one Raft group. Two groups would number their terms and entries
 * independently, which would produce either two leaders in one term or a leader that lacks entries
 * committed before its term. */
static void observe_leader(struct oracle *oracle, const struct machine *machine, uint32_t shard,
                           const struct shardhost_replica *replica)
{
    struct group *group = &oracle->groups[shard];
    uint64_t key[2] = {shard, replica->term};
    void *self = (void *)(uintptr_t)(machine->node->number + 1);
    void *other = nk_map_put(&oracle->leaders, nk_bytes_of(key, sizeof key), self);
    if (other != NULL && other != self) {
        sim_fail(oracle->world, SIM_CHECK_GROUP, "shard %u has two leaders in term %" PRIu64, shard,
                 replica->term);
    }
    if (replica->term >= group->commit_term && replica->last < group->commit) {
        sim_fail(oracle->world, SIM_CHECK_GROUP,
                 "%s leads shard %u with %" PRIu64 " entries, but %" PRIu64 " were committed",
                 machine->node->node_id, shard, replica->last, group->commit);
    }
    if (replica->term < group->term) {
        /* A lease outlasts a pause of the clock, so default reads do not rely on it. */
        const struct sim_node *node = machine->node;
        bool follows_pause =
            node->pause_end_us != 0 &&
            oracle->world->now_us <= node->pause_end_us + node->config.raft.lease_ms * NK_US_PER_MS;
        if (replica->lease_valid && group->commit_term > replica->term && !follows_pause) {
            sim_fail(oracle->world, SIM_CHECK_GROUP,
                     "%s has a lease for shard %u in term %" PRIu64 ", but term %" PRIu64
                     " has committed entries",
                     machine->node->node_id, shard, replica->term, group->commit_term);
        }
        return;
    }
    check_evictions(oracle, machine, shard, replica);
    group->term = replica->term;
    group->leader_store = replica->store;
    group->configuration = *replica->configuration;
}

/* Checks that a replica without entries has either no configuration or the first configuration
 * recorded in the registry. Replicas that start from different configurations could elect different
 * leaders. */
static void check_first_configuration(struct oracle *oracle, const struct machine *machine,
                                      uint32_t shard,
                                      const struct raft_configuration *configuration)
{
    const struct nk_cluster_registry *registry = &oracle->registry;
    if (configuration->count == 0 || shard >= registry->settings.total_shards) {
        return;
    }
    const struct nk_first_configuration *first = &registry->first_configurations[shard];
    bool equal = configuration->count == first->member_count;
    for (size_t i = 0; equal && i < configuration->count; i++) {
        equal = configuration->members[i].store == registry->stores[first->members[i]].store;
    }
    if (!equal) {
        sim_fail(oracle->world, SIM_CHECK_GROUP,
                 "%s started shard %u with %zu members, which differ from the %u members in the "
                 "registry",
                 machine->node->node_id, shard, configuration->count, first->member_count);
    }
}

void oracle_observe(struct oracle *oracle, struct machine *machine)
{
    const void *shardhost = machine_shardhost(machine);
    struct shardhost_store store;
    shardhost_inspect_store(shardhost, &store);
    machine->store = store.store;
    machine->has_cluster = store.cluster_id != NULL;
    if (machine->has_cluster) {
        observe_cluster_id(oracle, machine, store.cluster_id);
    }
    if (machine->node->kind == SIM_NODE_FOREIGN) {
        return;
    }
    if (store.registry != NULL) {
        observe_registry(oracle, store.registry);
    }
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        struct group *group = &oracle->groups[shard];
        struct shardhost_replica replica;
        if (!shardhost_inspect(shardhost, shard, &replica)) {
            continue;
        }
        if (replica.last == 0) {
            check_first_configuration(oracle, machine, shard, replica.configuration);
        }
        if (replica.is_leader) {
            observe_leader(oracle, machine, shard, &replica);
        }
        if (replica.commit > group->commit && replica.last_term >= group->restart_term) {
            group->commit = replica.commit;
            group->commit_term = replica.term;
        }
    }
}

void oracle_observe_lost(struct oracle *oracle, const struct machine *machine)
{
    if (nk_cluster_registry_is_banned(&oracle->registry, machine->store)) {
        return;
    }
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        struct group *group = &oracle->groups[shard];
        struct shardhost_replica replica;
        if (shardhost_inspect(machine_shardhost(machine), shard, &replica) && replica.is_leader &&
            replica.term >= group->returned_term) {
            group->returned_term = replica.term;
            group->returned_configuration = *replica.configuration;
        }
    }
}

/* ---- Stores and links ---- */

/* Returns the member on which an intact copy of the store is mounted, or NULL. */
static const struct machine *find_member(const struct oracle *oracle, uint64_t store)
{
    for (size_t i = 0; i < oracle->world->node_count; i++) {
        const struct machine *machine = &oracle->scenario->machines[i];
        if (machine->node->kind == SIM_NODE_MEMBER && machine->store == store &&
            !machine->rolled_back) {
            return machine;
        }
    }
    return NULL;
}

/* Returns the member whose running shardhost has opened the store, or NULL. */
static const struct machine *find_running(const struct oracle *oracle, uint64_t store)
{
    const struct machine *machine = find_member(oracle, store);
    return machine != NULL && machine_shardhost(machine) != NULL ? machine : NULL;
}

/* Returns whether the store is available, or is unavailable only because of an injected fault. */
static bool is_available_without_faults(const struct oracle *oracle, uint64_t store)
{
    for (size_t i = 0; i < oracle->world->node_count; i++) {
        if (oracle->scenario->machines[i].missing_store == store) {
            return true;
        }
    }
    const struct machine *machine = find_member(oracle, store);
    return machine != NULL && machine->state == MACHINE_ON;
}

/* Returns whether entries of any size reach the follower, and acknowledgments reach the leader. */
static bool can_replicate(const struct oracle *oracle, const struct machine *leader,
                          const struct machine *follower)
{
    const struct sim_world *world = oracle->world;
    size_t from = leader->node->number;
    size_t to = follower->node->number;
    return !world->partitioned[from][to] && !world->partitioned[to][from] &&
           !world->drops_large[from][to];
}

/* ---- Quorums ---- */

static void check_operator_preserves_quorum(struct oracle *oracle, uint32_t shard)
{
    const struct raft_configuration *configuration = &oracle->groups[shard].configuration;
    bool available[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        available[i] = is_available_without_faults(oracle, configuration->members[i].store);
    }
    if (!raft_has_quorum(configuration, available)) {
        sim_fail(oracle->world, SIM_CHECK_QUORUM,
                 "shard %u has lost its quorum, although ok-to-stop allowed every stop", shard);
    }
}

/* Records which shardhosts are running and which links between them work. */
static void record_working_links(struct oracle *oracle)
{
    const struct machine *machines = oracle->scenario->machines;
    for (size_t from = 0; from < oracle->world->node_count; from++) {
        for (size_t to = 0;
             machine_shardhost(&machines[from]) != NULL && to < oracle->world->node_count; to++) {
            if (machine_shardhost(&machines[to]) != NULL &&
                can_replicate(oracle, &machines[from], &machines[to])) {
                oracle->linked_us[from][to] = oracle->world->now_us;
            }
        }
    }
}

/* Records which shardhosts are stopped or partitioned from a member. */
static void record_unreachable_machines(struct oracle *oracle)
{
    const struct sim_world *world = oracle->world;
    const struct machine *machines = oracle->scenario->machines;
    for (size_t i = 0; i < world->node_count; i++) {
        bool unreachable = machine_shardhost(&machines[i]) == NULL;
        for (size_t j = 0; j < world->node_count; j++) {
            unreachable |= machines[j].node->kind == SIM_NODE_MEMBER &&
                           (world->partitioned[i][j] || world->partitioned[j][i]);
        }
        if (unreachable) {
            oracle->unreachable_us[i] = world->now_us;
        }
    }
}

/* Returns whether the voters on these machines form a quorum and have all been connected to each
 * other since the ok-to-stop request. */
static bool is_connected_quorum(const struct oracle *oracle,
                                const struct raft_configuration *configuration, machine_set set)
{
    bool chosen[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        const struct machine *machine = find_member(oracle, configuration->members[i].store);
        chosen[i] = machine != NULL && (machine_bit(machine) & set) != 0;
        for (size_t to = 0; chosen[i] && to < oracle->world->node_count; to++) {
            if ((set >> to & 1) != 0 &&
                oracle->linked_us[machine->node->number][to] <= oracle->stop_request_us) {
                return false;
            }
        }
    }
    return raft_has_quorum(configuration, chosen);
}

/* Returns whether the group still has a connected quorum without `targets`. Groups are small enough
 * to try every subset of the remaining machines. */
static bool survives_stop(const struct oracle *oracle, const struct group *group,
                          machine_set targets)
{
    machine_set remaining = 0;
    for (size_t i = 0; i < group->configuration.count; i++) {
        const struct machine *machine = find_member(oracle, group->configuration.members[i].store);
        remaining |= machine != NULL ? machine_bit(machine) & ~targets : 0;
    }
    for (machine_set subset = remaining; subset != 0; subset = (subset - 1) & remaining) {
        if (is_connected_quorum(oracle, &group->configuration, subset)) {
            return true;
        }
    }
    return false;
}

void oracle_begin_stop_request(struct oracle *oracle)
{
    oracle->stop_request_us = oracle->world->now_us;
}

void oracle_check_stop_allowed(struct oracle *oracle, machine_set targets)
{
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        if (!survives_stop(oracle, &oracle->groups[shard], targets)) {
            sim_fail(oracle->world, SIM_CHECK_QUORUM,
                     "ok-to-stop succeeded, but the remaining voters of shard %u are not a running "
                     "and connected quorum",
                     shard);
        }
    }
}

/* ---- Health ---- */

/* Returns the latest time T such that the leader has been able to replicate to the expected number
 * of members, including itself, at or after T. The members need not have been reachable
 * simultaneously. Returns 0 if no such time exists. */
static uint64_t find_healthy_us(const struct oracle *oracle, uint32_t shard)
{
    const struct group *group = &oracle->groups[shard];
    const struct machine *leader = find_member(oracle, group->leader_store);
    size_t count = leader != NULL ? group->configuration.count : 0;
    uint64_t linked_us[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < count; i++) {
        const struct machine *member = find_member(oracle, group->configuration.members[i].store);
        linked_us[i] =
            member != NULL ? oracle->linked_us[leader->node->number][member->node->number] : 0;
    }
    size_t expected = nk_cluster_registry_expected_replicas(&oracle->registry, shard);
    uint64_t healthy_us = 0;
    for (size_t i = 0; i < count; i++) {
        size_t linked_since = 0;
        for (size_t j = 0; j < count; j++) {
            linked_since += linked_us[j] >= linked_us[i];
        }
        healthy_us = linked_since >= expected ? nk_max_u64(healthy_us, linked_us[i]) : healthy_us;
    }
    return healthy_us;
}

void oracle_check_healthy_report(struct oracle *oracle, const struct machine *reporter)
{
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        uint64_t healthy_us = oracle->groups[shard].healthy_us;
        if (healthy_us == 0 || oracle->world->now_us - healthy_us > ORACLE_HEALTH_DELAY_US) {
            sim_fail(oracle->world, SIM_CHECK_HEALTH,
                     "%s reports a healthy cluster, but shard %u has been degraded since %" PRIu64
                     " ms",
                     reporter->node->node_id, shard, healthy_us / NK_US_PER_MS);
        }
    }
}

/* Returns whether a running member knows that a store is banned. A ban has no effect if the only
 * store that has saved it is stopped or wiped. */
static bool is_ban_known(const struct oracle *oracle, uint64_t banned_store)
{
    machine_set members = machines_of_kind(oracle->scenario, SIM_NODE_MEMBER);
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &members)) != NULL;) {
        struct shardhost_store store = {0};
        if (machine_shardhost(machine) != NULL) {
            shardhost_inspect_store(machine_shardhost(machine), &store);
        }
        if (store.registry != NULL && nk_cluster_registry_is_banned(store.registry, banned_store)) {
            return true;
        }
    }
    return false;
}

/* The replicas on a lost machine are not checked, but they count if the machine has returned
 * and has not been banned. */
static bool is_lost_machine_running(const struct oracle *oracle)
{
    machine_set lost = machines_of_kind(oracle->scenario, SIM_NODE_LOST);
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &lost)) != NULL;) {
        if (machine_shardhost(machine) != NULL && !is_ban_known(oracle, machine->store)) {
            return true;
        }
    }
    return false;
}

void oracle_sample(struct oracle *oracle)
{
    record_working_links(oracle);
    record_unreachable_machines(oracle);
    uint64_t possibly_healthy_us = is_lost_machine_running(oracle) ? oracle->world->now_us : 0;
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        struct group *group = &oracle->groups[shard];
        if (group->term == 0) {
            continue;
        }
        if (oracle->scenario->swarm == NULL) {
            check_operator_preserves_quorum(oracle, shard);
        }
        group->healthy_us = nk_max_u64(group->healthy_us, possibly_healthy_us);
        group->healthy_us = nk_max_u64(group->healthy_us, find_healthy_us(oracle, shard));
    }
}

/* Returns why the shard is not fully replicated, or NULL if it is. */
static const char *find_replication_defect(const struct oracle *oracle, uint32_t shard)
{
    const struct group *group = &oracle->groups[shard];
    const struct raft_configuration *configuration = &group->configuration;
    size_t expected = nk_cluster_registry_expected_replicas(&oracle->registry, shard);
    if (group->term == 0) {
        return " has never had a leader";
    }
    if (configuration->count != expected) {
        return configuration->count < expected ? " has too few replicas" : " has too many replicas";
    }
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        const struct machine *machine = find_running(oracle, member->store);
        struct shardhost_replica replica;
        if (machine == NULL || !shardhost_inspect(machine_shardhost(machine), shard, &replica)) {
            return " lists a replica that is not running";
        }

        /* In a group of two, the second replica is a learner. */
        if (member->before != member->after || (member->after != RAFT_VOTER && expected != 2)) {
            return " has a replica that does not vote";
        }
        if (replica.last < group->commit) {
            return " has a replica that is behind";
        }
        if (member->store == group->leader_store && !replica.lease_valid) {
            return " has no leader";
        }
    }
    return NULL;
}

/* Returns the number of zones in the configuration files of the machines. */
static size_t count_zones(const struct oracle *oracle, machine_set machines)
{
    size_t count = 0;
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &machines)) != NULL;) {
        const char *zone = machine->node->config.node.zone;
        bool repeated = false;
        machine_set rest = zone[0] != '\0' ? machines : 0;
        for (struct machine *other; (other = machines_pop(oracle->scenario, &rest)) != NULL;) {
            repeated |= strcmp(zone, other->node->config.node.zone) == 0;
        }
        count += !repeated;
    }
    return count;
}

/* Returns why a fully replicated shard is not placed correctly, or NULL if it is. */
static const char *find_placement_defect(const struct oracle *oracle, uint32_t shard)
{
    const struct raft_configuration *configuration = &oracle->groups[shard].configuration;
    machine_set members = machines_of_kind(oracle->scenario, SIM_NODE_MEMBER);
    size_t possible_zones = nk_min_size(count_zones(oracle, members), configuration->count);
    machine_set hosts = 0;
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &members)) != NULL;) {
        struct shardhost_replica replica;
        if (lists_store(configuration, machine->store)) {
            hosts |= machine_bit(machine);
        } else if (machine_shardhost(machine) != NULL &&
                   shardhost_inspect(machine_shardhost(machine), shard, &replica)) {
            return " has an orphaned replica";
        }
    }
    return count_zones(oracle, hosts) >= possible_zones ? NULL : " is in too few zones";
}

bool oracle_fully_replicated(struct oracle *oracle, struct nk_text *reason)
{
    machine_set members = machines_of_kind(oracle->scenario, SIM_NODE_MEMBER);
    if (nk_cluster_registry_count(&oracle->registry, NK_STORE_ACTIVE) > machine_set_size(members)) {
        nk_text_add(reason, "the registry lists an active store that no longer exists");
        return false;
    }
    for (struct machine *machine; (machine = machines_pop(oracle->scenario, &members)) != NULL;) {
        if (nk_cluster_registry_state(&oracle->registry, machine->store) != NK_STORE_ACTIVE) {
            nk_text_printf(reason, "the registry does not list the current store of %s as active",
                           machine->node->node_id);
            return false;
        }
    }
    for (uint32_t shard = 0; shard < oracle->group_count; shard++) {
        const char *defect = find_replication_defect(oracle, shard);
        defect = defect != NULL ? defect : find_placement_defect(oracle, shard);
        if (defect != NULL) {
            nk_text_printf(reason, "shard %u%s", shard, defect);
            return false;
        }
    }
    return true;
}
