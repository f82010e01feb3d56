/* Each leader repairs its own group, because it knows the progress of the replicas and does not
 * depend on another process. Every step is an entry in the group's log, so a new leader continues
 * where its predecessor stopped.
 *
 * A new replica must copy all data of its shard, so the concurrent copies are limited
 * (catchup/copy_budget.h). */

#include "services/shardhost/control/replica_repair.h"

#include "common/base/alloc.h"
#include "common/placement/placement.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/copy_space.h"
#include "services/shardhost/replica/disk_pressure.h"
#include "services/shardhost/replica/replica.h"

#define JOIN_WAIT_US (3 * NK_US_PER_SEC)

/* How long after a configuration change the next change is expected. */
#define FOLLOW_UP_US (1 * NK_US_PER_SEC)

/* Times are on the monotonic clock. */
struct replica_repair {
    /* The time at which a repair last proposed a configuration change. */
    uint64_t changed_us;

    /* Until this time, no replica is placed while an active store is unreachable. */
    uint64_t join_wait_us;
};

void replica_repair_open(struct host *host)
{
    host->replica_repair = nk_alloc_zero(1, sizeof *host->replica_repair);
}

void replica_repair_close(struct host *host)
{
    nk_free(host->replica_repair);
    host->replica_repair = NULL;
}

/* ---- Configuration changes ---- */

static bool has_learner_catching_up(const struct host *host, const struct placement_plan *current,
                                    struct store_list *stores)
{
    for (size_t i = 0; i < current->count; i++) {
        uint64_t store = current->replicas[i].store;
        if (!current->replicas[i].voter && !current->replicas[i].caught_up &&
            !current->replicas[i].lost && store_list_find_load(stores, store) != NULL &&
            store_list_has_disk_space(host, store)) {
            return true;
        }
    }
    return false;
}

/* Returns whether a large shard has a copy in progress whose target is unreachable. The copy
 * resumes if the target returns before cancel_stalled_copy removes the learner. The permanent
 * learner of a group of two is not a copy in progress. */
static bool has_interrupted_copy(const struct replica *replica,
                                 const struct placement_plan *current)
{
    for (size_t i = 0; i < current->count; i++) {
        const struct placement_replica *member = &current->replicas[i];
        if (!member->voter && !member->caught_up && !member->lost &&
            !peers_is_reachable(replica->host->peers, member->store) &&
            (current->count > 2 || replica_replication_factor(replica) < 2)) {
            return copy_grace_us(replica_size_bytes(replica)) > 0;
        }
    }
    return false;
}

/* Returns the group's next configuration change, if any. */
static struct placement_plan plan_next(const struct replica *replica,
                                       const struct placement_plan *current,
                                       const struct store_list *stores)
{
    if (replica_move_in_progress(replica, current) || replica->verification.diverged) {
        return (struct placement_plan){0};
    }

    /* Most groups need no new replica, so their size is not computed. */
    uint32_t factor = replica_replication_factor(replica);
    bool may_grow = current->count < factor;
    for (size_t i = 0; i < current->count; i++) {
        may_grow |= current->replicas[i].lost;
    }
    struct placement_plan plan =
        placement_grow(replica->shard_id, may_grow ? copy_space_needed_bytes(replica) : 0, factor,
                       stores->all, stores->all_count, current->replicas, current->count);
    bool cannot_copy = plan.count > current->count && snapshot_source_flush_is_overdue(replica);
    return cannot_copy ? (struct placement_plan){0} : plan;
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

/* Proposes the group's next configuration change. Returns false if no change is needed. */
static bool propose_next_change(struct replica *replica, const struct placement_plan *current,
                                struct store_list *stores)
{
    struct placement_plan plan = plan_next(replica, current, stores);
    if (plan.reason != NULL && group_change_propose(replica, current, &plan)) {
        replica->host->replica_repair->changed_us = host_now_us(replica->host);
        if (plan.count > current->count) {
            store_list_count_replica(stores, plan.replicas[plan.count - 1].store,
                                     copy_space_needed_bytes(replica));
        }
    }
    return plan.reason != NULL;
}

static bool has_other_target(const struct placement_plan *current, const struct store_list *stores)
{
    for (size_t i = 0; i < stores->all_count; i++) {
        if (!stores->all[i].excluded && placement_find(current, stores->all[i].id) == NULL) {
            return true;
        }
    }
    return false;
}

/* Returns whether a group of two must keep its learner even if the learner makes no progress. The
 * learner is kept if it holds the only other copy of the data, if it may hold that copy and its
 * node is down, or if no other store could take its place. */
static bool must_keep_learner(const struct replica *replica, const struct placement_plan *current,
                              struct store_list *stores)
{
    if (current->count != 2 || replica_replication_factor(replica) < 2) {
        return false;
    }
    const struct raft_member *learner =
        &raft_current_configuration(replica->raft)->members[current->replicas[0].voter];
    return raft_match(replica->raft, learner->id) != 0 ||
           store_list_find_load(stores, learner->store) == NULL ||
           !has_other_target(current, stores);
}

/* Returns whether the group has a copy in progress that replaces a missing or failed replica, and
 * another store could receive that copy. */
static bool can_repair_elsewhere(const struct replica *replica,
                                 const struct placement_plan *current,
                                 const struct store_list *stores)
{
    const struct host *host = replica->host;
    size_t working = 0;
    bool is_copying = false;
    for (size_t i = 0; i < current->count; i++) {
        const struct placement_replica *member = &current->replicas[i];
        bool is_copy = !member->voter && !member->caught_up;
        is_copying |= is_copy;
        working += !is_copy && !member->lost &&
                   (member->store == host->identity.store ||
                    peers_is_reachable(host->peers, member->store));
    }
    return is_copying && working < replica_replication_factor(replica) &&
           has_other_target(current, stores);
}

/* Removes the group's learner if its copy has stalled. Returns whether the change was proposed. */
static bool cancel_stalled_copy(struct replica *replica, const struct placement_plan *current,
                                struct store_list *stores)
{
    if (must_keep_learner(replica, current, stores)) {
        /* A learner whose node returns needs the whole timeout to resume its copy. */
        stalled_copies_reset(replica);
        return false;
    }
    uint64_t stalled =
        stalled_copies_review(replica, current, can_repair_elsewhere(replica, current, stores));
    if (stalled == 0) {
        return false;
    }
    struct placement_plan plan = {.reason = "canceling a copy that makes no progress"};
    for (size_t i = 0; i < current->count; i++) {
        if (current->replicas[i].store != stalled) {
            plan.replicas[plan.count++] = current->replicas[i];
        }
    }
    if (!group_change_propose(replica, current, &plan)) {
        return false;
    }
    replica->host->replica_repair->changed_us = host_now_us(replica->host);
    replica_move_cancel(replica);
    stalled_copies_record_cancellation(replica, stalled);
    store_list_exclude(stores, stalled);
    return true;
}

/* Transfers the leadership if this replica cannot send a snapshot, because another voter probably
 * can. Returns whether a transfer has started. */
static bool transfer_to_working_source(struct replica *replica)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; snapshot_source_flush_is_overdue(replica) && i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->id != replica->replica_id && member->after == RAFT_VOTER &&
            evacuation_is_eligible(replica->host, member->store) &&
            group_plan_can_take_over_quickly(replica, member->id)) {
            return group_change_transfer_leadership(replica, member->id) == NK_OK;
        }
    }
    return false;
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
        group_change_record(replica->host, reason);
    }
}

/* Handles a group whose only voter has corrupt tables. No other replica can become the leader and
 * send the voter a snapshot, but the voter can still replicate its log. It therefore makes a
 * caught-up learner the only voter. The new voter then repairs the corrupt replica with a snapshot.
 * Returns true while this change is pending. */
static bool move_vote_off_corrupt_replica(struct replica *replica)
{
    struct placement_plan current;
    bool settled = group_plan_current(replica, &current);
    uint64_t successor = 0;
    for (size_t i = 0; settled && i < current.count; i++) {
        const struct placement_replica *entry = &current.replicas[i];
        if (entry->store != replica->host->identity.store && entry->voter) {
            return false;
        }
        raft_id id = raft_current_configuration(replica->raft)->members[i].id;
        if (!entry->voter && entry->caught_up && !raft_needs_snapshot(replica->raft, id)) {
            successor = entry->store;
        }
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
 * all voters are on the other node. Returns true while this change is pending.
 *
 * With a replication factor of 1, a pair is a move in progress, which must not be reversed. */
static bool restore_sole_vote(struct replica *replica, const struct placement_plan *current)
{
    const struct host *host = replica->host;
    const struct replica *system = host->by_shard[host->total_shards];
    struct placement_plan system_plan;
    if (sole_voter(current) == 0 || current->count > replica_replication_factor(replica) ||
        system == NULL || !replica_is_participating(system) ||
        !group_plan_current(system, &system_plan)) {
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

/* ---- Periodic review ---- */

static void add_copy(struct copy_budget *copies, const struct replica *replica)
{
    (void)copy_budget_acquire(copies, replica_size_bytes(replica));
}

/* Counts the copies in progress before the review starts any, so that the limit holds regardless of
 * the order of the shards. Moves are not counted, because they would delay repairs. Neither are the
 * copies of a diverged shard, which wait for an operator. */
static struct copy_budget count_copies(const struct host *host, struct store_list *stores)
{
    struct copy_budget copies = {0};
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        struct placement_plan current;
        if (replica->is_leader && !replica->verification.diverged &&
            group_plan_current(replica, &current) &&
            has_learner_catching_up(host, &current, stores) &&
            !replica_move_in_progress(replica, &current)) {
            add_copy(&copies, replica);
        }
    }
    return copies;
}

static bool awaits_new_store(const struct host *host, const struct store_list *stores)
{
    return host_now_us(host) < host->replica_repair->join_wait_us &&
           stores->count < nk_cluster_registry_count(membership_registry(host), NK_STORE_ACTIVE);
}

struct replica_repair_pass replica_repair_begin(const struct host *host, struct store_list *stores)
{
    bool awaits_store = awaits_new_store(host, stores);
    return (struct replica_repair_pass){
        .stores = stores,
        .copies = count_copies(host, stores),
        .awaits_store = awaits_store,
        .changing = awaits_store,
    };
}

/* Returns the ID of a learner that has caught up, or 0. */
static raft_id find_caught_up_learner(const struct replica *replica,
                                      const struct placement_plan *current)
{
    for (size_t i = 0; i < current->count; i++) {
        if (!current->replicas[i].voter && current->replicas[i].caught_up) {
            return raft_current_configuration(replica->raft)->members[i].id;
        }
    }
    return 0;
}

bool replica_repair_report(struct replica *replica, struct placement_plan *out_current)
{
    bool settled = group_plan_current(replica, out_current);
    replica_report_repair(replica, settled ? find_caught_up_learner(replica, out_current)
                                           : replica->reported.caught_up_learner);
    return settled;
}

bool replica_repair_review(struct replica_repair_pass *pass, struct replica *replica,
                           struct placement_plan *out_current)
{
    if (replica->state == REPLICA_REPAIRING) {
        pass->changing |= move_vote_off_corrupt_replica(replica);
    }
    if (!replica->is_leader || replica->state == REPLICA_QUARANTINED) {
        return false;
    }
    bool settled = replica_repair_report(replica, out_current);
    if (out_current->count < replica_replication_factor(replica)) {
        pass->missing_bytes = nk_max_u64(pass->missing_bytes, copy_space_needed_bytes(replica));
    }
    if (copy_space_lacks_member(replica, 0)) {
        pass->unplaced_bytes += copy_space_needed_bytes(replica);
    }
    if (!settled) {
        pass->changing = true;
        return false;
    }
    for (size_t i = 0; i < out_current->count; i++) {
        out_current->replicas[i].lost =
            (replica->reported.lost >> i & 1) != 0 ||
            should_replace_on_full_disk(replica, out_current->replicas[i].store);
    }
    if (replica->reported.lost != 0) {
        /* Cancel the move, because repair takes priority. */
        replica_move_cancel(replica);
    }

    /* The transfer comes first so that the new leader inherits the learner. Without a copy in
     * progress, leader balancing could return the shard to this host. */
    if (transfer_to_working_source(replica) ||
        cancel_stalled_copy(replica, out_current, pass->stores)) {
        pass->changing = true;
        return false;
    }
    if (has_learner_catching_up(replica->host, out_current, pass->stores) ||
        has_interrupted_copy(replica, out_current)) {
        if (out_current->leaving != 0 && replica->reported.lost == 0 &&
            !planned_stops_exist(replica->host)) {
            /* Do not discard the copy of a move merely because the admin process is unavailable. A
             * stop check may be waiting for the learner to be removed, however. */
            replica_move_extend(replica);
        } else if (out_current->count > replica_replication_factor(replica)) {
            /* Remove a surplus learner without waiting for it to catch up. */
            (void)propose_next_change(replica, out_current, pass->stores);
        }
        pass->changing = true;

        /* Keep the leadership, because the learner would have to start over under a new leader. */
        return false;
    }
    pass->changing = pass->changing || replica_move_in_progress(replica, out_current);
    pass->changing |= restore_sole_vote(replica, out_current);
    if (!pass->awaits_store && copy_budget_admits(&pass->copies, replica->host->config) &&
        propose_next_change(replica, out_current, pass->stores)) {
        add_copy(&pass->copies, replica);
        return false;
    }
    return true;
}

bool replica_repair_expects_progress(const struct host *host)
{
    const struct replica_repair *repair = host->replica_repair;
    uint64_t now_us = host_now_us(host);
    return (repair->changed_us != 0 && now_us < repair->changed_us + FOLLOW_UP_US) ||
           now_us < repair->join_wait_us;
}

void replica_repair_await_store(struct host *host)
{
    host->replica_repair->join_wait_us = host_now_us(host) + JOIN_WAIT_US;
}
