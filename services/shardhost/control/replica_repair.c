/* Each leader repairs its own group, because it knows the progress of the replicas and does not
 * depend on another process. Every step is an entry in the group's log, so a new leader continues
 * where its predecessor stopped.
 *
 * A new replica must copy all data of its shard, so the concurrent copies are limited by size. */

#include "services/shardhost/control/replica_repair.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/hash.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/membership/peer_addresses.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/membership/cluster_version.h"

/* Limits on the number and total size of the shards that this host copies to new replicas
 * concurrently. Up to COPIES_MIN shards may be copied regardless of their size. */
#define COPIES_MIN                 ((size_t)8)
#define COPIES_MAX                 ((size_t)1024)
#define COPY_BYTES_MAX             ((uint64_t)(64 * NK_MIB))

/* The maximum number of leadership transfers per second. Each transfer briefly delays the writes to
 * its shard. */
#define TRANSFERS_MAX              ((size_t)256)

/* The intervals between reviews while configurations change, while other work is pending, and
 * while there is nothing to do. Leaders are balanced at most once per BUSY_INTERVAL_US. */
#define STEP_INTERVAL_US           (50 * NK_US_PER_MS)
#define BUSY_INTERVAL_US           (1 * NK_US_PER_SEC)
#define IDLE_INTERVAL_US           (5 * NK_US_PER_SEC)

/* A new leader rejects placement steps for this long. An operator's move that was in progress is
 * repeated within that time, and takes precedence. */
#define OPERATOR_GRACE_US          (500 * NK_US_PER_MS)

#define LOG_INTERVAL_US            (2 * NK_US_PER_SEC)

#define REPLICA_REPAIR_REASONS_MAX ((size_t)16)

/* Times are on the monotonic clock. */
struct replica_repair {
    /* The time of the next review. */
    uint64_t due_us;

    /* The earliest time of the next review that also balances leaders. */
    uint64_t balance_due_us;

    /* A hash of the leader counts of all stores at the last review, and when it last changed. */
    uint64_t leader_counts_hash;
    uint64_t leader_counts_changed_us;

    /* The time at which a review last proposed a configuration change. Steps of the placement loop
     * do not count, because the admin process initiates the change that follows. */
    uint64_t changed_us;

    /* Until this time, no replica is placed while an active store is unreachable. */
    uint64_t join_wait_us;

    /* The configuration changes since the last summary in the log, counted by reason. */
    struct {
        const char *reason;
        size_t count;
    } unlogged[REPLICA_REPAIR_REASONS_MAX];
    uint64_t log_due_us;

    struct nk_counter moves;
};

struct stores {
    /* The active stores that this host can reach, including itself. */
    struct placement_load loads[NK_MEMBERS_MAX];
    size_t count;

    /* The stores of `loads` in the same order, followed by the other stores in service. The replica
     * counts cover only the groups that also have a replica on this host. */
    struct placement_store all[NK_STORES_MAX];
    size_t all_count;
};

/* The number and total size of the shard copies that are in progress, including the copies started
 * by the current check. */
struct copies {
    size_t count;
    uint64_t bytes;
};

/* Returns whether the store has disk space for a new replica. A replica on a full disk would never
 * catch up, because leaders send it no entries. */
static bool has_disk_space(const struct host *host, uint64_t store)
{
    struct peers_state state;
    return !peers_state_of(host->peers, store, &state) || state.disk_state == DISK_AVAILABLE;
}

/* Returns whether the store is an active member of the cluster. During an upgrade from 0.5, there
 * is no registry yet, and every store that has not been removed is considered active. */
static bool is_active(const struct host *host, uint64_t store)
{
    return membership_registry(host) != NULL
               ? membership_store_state(host, store) == NK_STORE_ACTIVE
               : cluster_version_upgrade_in_progress(host) &&
                     !peer_addresses_is_removed(host, store);
}

static struct placement_load *load_of(struct stores *stores, uint64_t store)
{
    for (size_t i = 0; i < stores->count; i++) {
        if (stores->loads[i].store == store) {
            return &stores->loads[i];
        }
    }
    return NULL;
}

/* Sets the zones of the listed stores, and appends the other stores that are in service. */
static void add_zones(const struct nk_cluster_registry *registry, struct stores *stores)
{
    for (size_t i = 0; registry != NULL && i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        const struct placement_load *load = load_of(stores, record->store);
        if (load != NULL) {
            stores->all[load - stores->loads].zone = record->zone;
        } else if (nk_store_in_service(record->state)) {
            stores->all[stores->all_count++] = (struct placement_store){
                .id = record->store, .zone = record->zone, .excluded = true};
        }
    }
}

static void list_stores(const struct host *host, struct stores *out_stores)
{
    size_t peer_count = peers_count(host->peers);
    out_stores->count = 0;
    for (size_t i = 0; i <= peer_count && out_stores->count < NK_MEMBERS_MAX; i++) {
        uint64_t store = i < peer_count ? peers_store_at(host->peers, i) : host->identity.store;
        struct peers_state state = {.leader_count = (uint32_t)host->totals.leader_count};
        if (is_active(host, store) &&
            (i == peer_count || peers_state_of(host->peers, store, &state))) {
            out_stores->loads[out_stores->count] =
                (struct placement_load){store, state.leader_count};
            out_stores->all[out_stores->count++] =
                (struct placement_store){.id = store, .excluded = !has_disk_space(host, store)};
        }
    }
    out_stores->all_count = out_stores->count;
    add_zones(membership_registry(host), out_stores);
}

static void count_replica(struct stores *stores, uint64_t store)
{
    const struct placement_load *load = load_of(stores, store);
    if (load != NULL) {
        stores->all[load - stores->loads].replica_count++;
    }
}

static void count_replicas(const struct host *host, struct stores *stores)
{
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        const struct raft_configuration *members =
            replica_is_participating(replica) ? raft_current_configuration(replica->raft) : NULL;
        for (size_t i = 0; members != NULL && i < members->count; i++) {
            count_replica(stores, members->members[i].store);
        }
    }
}

/* Excludes the stores that are not eligible for leadership, and returns the number of leadership
 * transfers that this host may start now. The limit is the number of shards that the host leads in
 * excess of the mean, so that several hosts together do not overload the same store. One transfer
 * is always allowed, because an underloaded store may share no shard with the busiest store. Load
 * can then reach it only through an intermediate store, which may itself be below the mean. */
static size_t plan_transfers(const struct host *host, struct stores *stores)
{
    size_t total = 0;
    size_t eligible = 0;
    for (size_t i = 0; i < stores->count; i++) {
        if (evacuation_is_eligible(host, stores->loads[i].store)) {
            total += stores->loads[i].leader_count;
            eligible++;
        } else {
            /* An artificially high load prevents the store from being chosen. */
            stores->loads[i].leader_count = SIZE_MAX / 2;
        }
    }
    const struct placement_load *own = load_of(stores, host->identity.store);
    if (own == NULL || membership_registry(host) == NULL) {
        return 0;
    }
    size_t mean = total / eligible;
    return own->leader_count > mean ? nk_min_size(own->leader_count - mean, TRANSFERS_MAX) : 1;
}

/* ---- Replicas ---- */

static bool has_learner_catching_up(const struct host *host, const struct placement_plan *current,
                                    struct stores *stores)
{
    for (size_t i = 0; i < current->count; i++) {
        uint64_t store = current->replicas[i].store;
        if (!current->replicas[i].voter && !current->replicas[i].caught_up &&
            !current->replicas[i].lost && load_of(stores, store) != NULL &&
            has_disk_space(host, store)) {
            return true;
        }
    }
    return false;
}

/* Returns whether a replica move may be in progress. A new leader cannot know whether its
 * predecessor had started a move, so it waits for the move request to be repeated before it removes
 * a surplus replica. */
static bool awaits_move(const struct replica *replica, const struct placement_plan *current)
{
    const struct host *host = replica->host;
    return host_now_us(host) < replica->repair.move.until_us &&
           (replica->repair.move.to != 0 || current->count > replica_replication_factor(replica));
}

/* Returns the group's next configuration change, if any. */
static struct placement_plan plan_next(const struct replica *replica,
                                       const struct placement_plan *current,
                                       const struct stores *stores)
{
    const struct replica_move *move = &replica->repair.move;
    const struct host *host = replica->host;
    uint32_t factor = replica_replication_factor(replica);
    struct placement_plan plan = {0};
    if (host_now_us(host) < move->until_us && move->to != 0 && is_active(host, move->to)) {
        plan = placement_move(move->from, move->to, current->replicas, current->count);
    }
    if (plan.reason == NULL && !awaits_move(replica, current)) {
        plan = placement_grow(replica->shard_id, factor, stores->all, stores->all_count,
                              current->replicas, current->count);
    }
    return plan;
}

/* Returns a mask in which bit i is set if replica i is still catching up or waiting for promotion.
 * In a group of two, the second replica is a permanent learner and does not wait for promotion. */
static uint32_t copying_mask(const struct placement_plan *current)
{
    uint32_t bits = 0;
    for (size_t i = 0; i < current->count; i++) {
        const struct placement_replica *replica = &current->replicas[i];
        bits |= (uint32_t)(!replica->voter && (!replica->caught_up || current->count > 2)) << i;
    }
    return bits;
}

/* Returns whether to replace the replica on a full disk. The group may need all its other voters
 * until the replacement is complete, so they must not be shutting down, catching up or corrupt. */
static bool should_replace_on_full_disk(const struct replica *replica, uint64_t store)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool allowed = disk_pressure_should_replace(replica, store);
    for (size_t i = 0; allowed && i < members->count; i++) {
        const struct raft_member *other = &members->members[i];
        allowed = other->store == store || other->after != RAFT_VOTER ||
                  (evacuation_is_eligible(replica->host, other->store) &&
                   !raft_needs_snapshot(replica->raft, other->id));
    }
    return allowed && !replica->host->stopping;
}

/* Counts a configuration change for the next summary. `reason` must be a static string. */
static void record_change(struct host *host, const char *reason)
{
    struct replica_repair *repair = host->replica_repair;
    if (repair->unlogged[0].reason == NULL) {
        repair->log_due_us = host_now_us(host) + LOG_INTERVAL_US;
    }
    size_t i = 0;
    while (repair->unlogged[i].reason != NULL && repair->unlogged[i].reason != reason) {
        i++;
        NK_ASSERT(i < REPLICA_REPAIR_REASONS_MAX);
    }
    repair->unlogged[i].reason = reason;
    repair->unlogged[i].count++;
}

static void log_changes(struct host *host)
{
    struct replica_repair *repair = host->replica_repair;
    for (size_t i = 0; i < REPLICA_REPAIR_REASONS_MAX && repair->unlogged[i].reason != NULL; i++) {
        nk_log_info(&host->env->log, "shardhost", repair->unlogged[i].reason,
                    NK_LOG_NUMBER("shards", repair->unlogged[i].count));
    }
    memset(repair->unlogged, 0, sizeof repair->unlogged);
}

/* Proposes `plan` as the group's configuration. Returns false if the caller must retry later. */
static bool propose_plan(struct replica *replica, const struct placement_plan *current,
                         const struct placement_plan *plan)
{
    struct host *host = replica->host;
    if (!planned_stops_allow(host, current, plan)) {
        return false;
    }
    if (placement_find(plan, host->identity.store) == NULL &&
        replica_transfer_leadership(replica, 0) == NK_OK) {
        /* Transfer leadership before removing this replica, so that clients do not wait for an
         * election. */
        return false;
    }
    struct raft_configuration configuration =
        group_plan_next(plan, raft_current_configuration(replica->raft),
                        group_plan_replica_id(replica->term, replica->repair.assigned_ids));
    if (replica_configure(replica, &configuration) != NK_OK) {
        return false;
    }
    replica->repair.assigned_ids++;
    record_change(host, plan->reason);
    return true;
}

/* Proposes the group's next configuration change. Returns false if no change is needed. */
static bool propose_next_change(struct replica *replica, const struct placement_plan *current,
                                struct stores *stores)
{
    struct placement_plan plan = plan_next(replica, current, stores);
    if (plan.reason != NULL && propose_plan(replica, current, &plan)) {
        replica->host->replica_repair->changed_us = host_now_us(replica->host);
        if (plan.count > current->count) {
            count_replica(stores, plan.replicas[plan.count - 1].store);
        }
    }
    return plan.reason != NULL;
}

/* Makes the replica on the store `successor` the sole voter, in place of the local replica. */
static void move_sole_vote(struct replica *replica, uint64_t successor, const char *reason)
{
    struct raft_configuration configuration = *raft_current_configuration(replica->raft);
    for (size_t i = 0; i < configuration.count; i++) {
        configuration.members[i].after =
            configuration.members[i].store == successor ? RAFT_VOTER : RAFT_LEARNER;
    }

    /* If the proposal is rejected, the next review retries it. */
    if (replica_configure(replica, &configuration) == NK_OK) {
        replica->host->replica_repair->changed_us = host_now_us(replica->host);
        record_change(replica->host, reason);
    }
}

/* Handles a group whose only voter has corrupt tables. No other replica can become the leader and
 * send the voter a snapshot, but the voter can still replicate its log. It therefore makes a
 * caught-up learner the only voter. The new voter then repairs the corrupt replica with a snapshot.
 * Returns true while this change is pending. */
static bool move_vote_off_corrupt_replica(struct replica *replica)
{
    struct placement_plan current;
    bool settled = group_plan_current(replica->raft, &current);
    uint64_t successor = 0;
    for (size_t i = 0; settled && i < current.count; i++) {
        const struct placement_replica *entry = &current.replicas[i];
        if (entry->store != replica->host->identity.store && entry->voter) {
            return false;
        }
        successor = !entry->voter && entry->caught_up ? entry->store : successor;
    }
    if (successor != 0) {
        move_sole_vote(replica, successor, "replacing a corrupt sole voter");
    }
    return current.count > 1;
}

/* Returns the store of the sole voter in a group of two, or 0 for any other group. */
static uint64_t sole_voter(const struct placement_plan *current)
{
    const struct placement_replica *pair = current->replicas;
    return current->count == 2 && pair[0].voter != pair[1].voter ? pair[pair[1].voter].store : 0;
}

/* In a two-node cluster, makes the replica on the system shard's voting node the shard's only voter
 * again, once that replica has been repaired. The cluster tolerates the failure of one node only if
 * all voters are on the other node. Returns true while this change is pending. */
static bool restore_sole_vote(struct replica *replica, const struct placement_plan *current)
{
    const struct host *host = replica->host;
    const struct replica *system = host->by_shard[host->total_shards];
    struct placement_plan system_plan;
    if (sole_voter(current) == 0 || system == NULL || !replica_is_participating(system) ||
        !group_plan_current(system->raft, &system_plan)) {
        return false;
    }
    size_t other = current->replicas[0].voter;
    const struct placement_replica *successor = &current->replicas[other];
    if (successor->store != sole_voter(&system_plan)) {
        return false;
    }
    raft_id id = raft_current_configuration(replica->raft)->members[other].id;
    if (successor->caught_up && !raft_needs_snapshot(replica->raft, id) &&
        evacuation_is_eligible(host, successor->store)) {
        move_sole_vote(replica, successor->store,
                       "making the voter of the system shard the sole voter again");
    }
    return true;
}

/* ---- Steps of the placement loop ---- */

/* Describes the group for a placement step. A replica counts as caught up only if it is also
 * reachable and intact, because a failed replica of an idle shard never falls behind. Returns false
 * if the group is being changed or repaired. */
static bool describe_for_step(const struct replica *replica, struct placement_plan *out_current)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool settled = group_plan_current(replica->raft, out_current);
    for (size_t i = 0; settled && i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        bool reachable =
            member->store == host->identity.store || peers_is_reachable(host->peers, member->store);
        out_current->replicas[i].caught_up &=
            reachable && raft_is_replicating(replica->raft, member->id);
        settled = !replica_member_is_lost(replica, member);
    }
    return settled;
}

static bool operator_may_be_moving(const struct replica *replica)
{
    uint64_t now_us = host_now_us(replica->host);
    return now_us < replica->repair.elected_us + OPERATOR_GRACE_US ||
           (now_us < replica->repair.move.until_us && replica->repair.move.to != 0);
}

/* Returns whether a step must wait because nodes are about to stop. `result` is the group after the
 * replica on `from` has left. The replacement of a failed replica is not optional. */
static bool awaits_stop(const struct host *host, const struct placement_plan *current,
                        uint64_t from, const struct placement_plan *result)
{
    const struct placement_replica *leaving = placement_find(current, from);
    bool optional = leaving != NULL && leaving->voter && leaving->caught_up;
    return (optional && planned_stops_affect(host, result)) ||
           !planned_stops_allow(host, current, result);
}

/* Returns whether a move could be completed once its learner has caught up. */
static bool can_complete_move(const struct host *host, const struct placement_plan *current,
                              uint64_t from, uint64_t to)
{
    struct placement_plan result = *current;
    for (size_t i = 0; i < result.count; i++) {
        result.replicas[i].store = result.replicas[i].store == from ? to : result.replicas[i].store;
    }
    const struct placement_replica *existing = placement_find(current, to);
    return to != from && (existing == NULL || !existing->voter) && is_active(host, to) &&
           has_disk_space(host, to) && peers_is_reachable(host->peers, to) &&
           !awaits_stop(host, current, from, &result);
}

void replica_repair_step(struct replica *replica, uint64_t from, uint64_t to)
{
    struct host *host = replica->host;
    struct placement_plan current;
    if (operator_may_be_moving(replica) || !describe_for_step(replica, &current)) {
        return;
    }
    struct placement_plan plan = {0};
    if (to == 0) {
        plan = placement_shrink(from, replica_replication_factor(replica), host->identity.store,
                                &current);
        plan.reason = awaits_stop(host, &current, from, &plan) ? NULL : plan.reason;
    } else if (can_complete_move(host, &current, from, to)) {
        plan = placement_move(from, to, current.replicas, current.count);
        replica->repair.move =
            (struct replica_move){.until_us = host_now_us(host) + REPLICA_MOVE_US};
    }
    if (plan.reason != NULL && propose_plan(replica, &current, &plan)) {
        nk_counter_add(&host->replica_repair->moves, to != 0 && plan.count < current.count);
        replica_report_repair(replica, plan.count > current.count ? copying_mask(&plan) : 0);
        replica_repair_wake(host);
    }
}

/* ---- Leader balancing ---- */

/* Transfers leadership if that evens out the load. Returns true if another store should lead. */
static bool rebalance_leader(struct replica *replica, const struct placement_plan *current,
                             struct stores *stores)
{
    uint64_t from = replica->host->identity.store;
    uint64_t to = placement_leader_target(from, stores->loads, stores->count, current->replicas,
                                          current->count);
    const struct raft_configuration *members = raft_current_configuration(replica->raft);

    /* Postpone the transfer if the send window to the target is full, because balancing is not
     * urgent. The target would otherwise receive the transfer message only after another replica
     * had started an election. */
    bool reachable = to != 0 && peers_available_window(replica->host->peers, to) > 0;
    for (size_t i = 0; reachable && i < members->count; i++) {
        /* A failed transfer is retried in a later review. */
        if (members->members[i].store == to &&
            replica_transfer_leadership(replica, members->members[i].id) == NK_OK) {
            load_of(stores, from)->leader_count--;
            load_of(stores, to)->leader_count++;
        }
    }
    return to != 0;
}

/* ---- Periodic review ---- */

static void add_copy(struct copies *copies, const struct replica *replica)
{
    struct lsm_shape shape;
    lsm_get_shape(replica->db, &shape);
    copies->count++;
    copies->bytes += shape.table_bytes + shape.memtable_bytes;
}

static bool may_start_copy(const struct copies *copies)
{
    return copies->count < COPIES_MIN ||
           (copies->count < COPIES_MAX && copies->bytes < COPY_BYTES_MAX);
}

/* Counts the copies in progress before the review starts any, so that the limits hold regardless of
 * the order of the shards. */
static struct copies count_copies(const struct host *host, struct stores *stores)
{
    struct copies copies = {0};
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        struct placement_plan current;
        if (replica->is_leader && group_plan_current(replica->raft, &current) &&
            has_learner_catching_up(host, &current, stores)) {
            add_copy(&copies, replica);
        }
    }
    return copies;
}

static bool awaits_new_store(const struct host *host, const struct stores *stores)
{
    return host_now_us(host) < host->replica_repair->join_wait_us &&
           stores->count < nk_cluster_registry_count(membership_registry(host), NK_STORE_ACTIVE);
}

/* Reviews the groups that this host leads. Returns whether any work is pending or in progress. */
static bool review_groups(struct host *host, struct stores *stores, size_t transfers_max)
{
    struct copies copies = count_copies(host, stores);
    size_t transfer_count = 0;
    bool waiting = awaits_new_store(host, stores);
    bool changing = waiting;
    NK_LIST_FOR_EACH (struct replica, replica, &host->replicas, link) {
        struct placement_plan current;
        if (replica->state == REPLICA_REPAIRING) {
            changing |= move_vote_off_corrupt_replica(replica);
        }
        if (!replica->is_leader || replica->state == REPLICA_QUARANTINED) {
            continue;
        }
        bool settled = group_plan_current(replica->raft, &current);
        replica_report_repair(replica,
                              settled ? copying_mask(&current) : replica->reported.copying);
        if (!settled) {
            changing = true;
            continue;
        }
        for (size_t i = 0; i < current.count; i++) {
            current.replicas[i].lost =
                (replica->reported.lost >> i & 1) != 0 ||
                should_replace_on_full_disk(replica, current.replicas[i].store);
        }
        if (replica->reported.lost != 0) {
            /* Cancel the move, because repair takes priority. */
            replica->repair.move = (struct replica_move){0};
        }
        if (has_learner_catching_up(host, &current, stores)) {
            if (current.count > replica_replication_factor(replica) &&
                !awaits_move(replica, &current)) {
                /* Remove a surplus learner without waiting for it to catch up. */
                (void)propose_next_change(replica, &current, stores);
            }

            /* Keep the leadership, because the learner would have to start over under a new
             * leader. */
            continue;
        }
        changing = changing || awaits_move(replica, &current);
        changing |= restore_sole_vote(replica, &current);
        if (!waiting && may_start_copy(&copies) && propose_next_change(replica, &current, stores)) {
            add_copy(&copies, replica);
            continue;
        }
        /* Skip groups with a surplus replica, because a new leader would restart the move
         * timeout. */
        if (replica->shard_id < host->total_shards && transfer_count < transfers_max &&
            current.count <= replica_replication_factor(replica)) {
            transfer_count += rebalance_leader(replica, &current, stores);
        }
    }
    return copies.count > 0 || transfer_count > 0 || changing;
}

void replica_repair_move(struct replica *replica, uint64_t from, uint64_t to)
{
    struct host *host = replica->host;
    replica->repair.move = (struct replica_move){from, to, host_now_us(host) + REPLICA_MOVE_US};
    host->replica_repair->due_us =
        nk_min_u64(host->replica_repair->due_us, host_now_us(host) + STEP_INTERVAL_US);
}

/* Returns whether the leader counts have been the same for three round trips. Until then, they may
 * not reflect the elections in progress, and acting on them would move leaders back and forth. */
static bool leader_counts_settled(struct host *host, const struct stores *stores)
{
    struct replica_repair *repair = host->replica_repair;
    uint64_t hash = 0;
    for (size_t i = 0; i < stores->count; i++) {
        const uint64_t count = stores->loads[i].leader_count;
        hash = nk_xxh64(nk_bytes_of(&count, sizeof count), hash);
    }
    if (hash != repair->leader_counts_hash) {
        repair->leader_counts_hash = hash;
        repair->leader_counts_changed_us = host_now_us(host);
    }
    return host_now_us(host) - repair->leader_counts_changed_us >=
           3 * peers_measure_network(host->peers).round_trip_ms * NK_US_PER_MS;
}

void replica_repair_tick(struct host *host)
{
    struct replica_repair *repair = host->replica_repair;
    uint64_t now_us = host_now_us(host);
    struct stores *stores = nk_alloc(sizeof *stores);
    list_stores(host, stores);
    count_replicas(host, stores);
    bool settled = leader_counts_settled(host, stores);
    bool balance_due = now_us >= repair->balance_due_us;
    if (balance_due) {
        repair->balance_due_us = now_us + BUSY_INTERVAL_US;
    }
    bool busy =
        review_groups(host, stores, balance_due && settled ? plan_transfers(host, stores) : 0);
    nk_free(stores);
    if (now_us >= repair->log_due_us) {
        log_changes(host);
    }
    if ((repair->changed_us != 0 && now_us < repair->changed_us + BUSY_INTERVAL_US) ||
        now_us < repair->join_wait_us) {
        repair->due_us = now_us + STEP_INTERVAL_US;
    } else if (busy || !balance_due || !settled || repair->unlogged[0].reason != NULL ||
               disk_pressure_is_restricted(host)) {
        repair->due_us = repair->balance_due_us;
    } else {
        repair->due_us = now_us + IDLE_INTERVAL_US;
    }
}

void replica_repair_await_store(struct host *host)
{
    host->replica_repair->join_wait_us = host_now_us(host) + REPLICA_REPAIR_JOIN_WAIT_US;
}

void replica_repair_wake(struct host *host)
{
    if (host->replica_repair->due_us > host->replica_repair->balance_due_us) {
        host->replica_repair->due_us = host->replica_repair->balance_due_us;
    }
}

void replica_repair_wake_now(struct host *host)
{
    host->replica_repair->due_us = 0;
}

void replica_repair_open(struct host *host)
{
    host->replica_repair = nk_alloc_zero(1, sizeof *host->replica_repair);
    nk_registry_counter(
        host->context->metrics, "shardhost_replica_moves_total",
        "Total number of replica moves that leaders on this node have carried out for "
        "automatic placement.",
        &host->replica_repair->moves);
}

void replica_repair_close(struct host *host)
{
    nk_free(host->replica_repair);
    host->replica_repair = NULL;
}

uint64_t replica_repair_next_us(const struct host *host)
{
    return host->stopping ? UINT64_MAX : host->replica_repair->due_us;
}

void replica_repair_leadership_changed(struct replica *replica, bool new_term)
{
    if (new_term) {
        replica->repair.assigned_ids = 0;
    }
    if (replica->is_leader) {
        replica->repair.elected_us = host_now_us(replica->host);
        replica->repair.move =
            (struct replica_move){.until_us = host_now_us(replica->host) + REPLICA_MOVE_US};
        replica_repair_wake(replica->host);
    }
}
