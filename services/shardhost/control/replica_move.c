#include "services/shardhost/control/replica_move.h"

#include "common/base/alloc.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/control/store_list.h"
#include "services/shardhost/replica/replica.h"

/* A move is abandoned unless its request is repeated within this time. */
#define REQUEST_TIMEOUT_US (10 * NK_US_PER_SEC)

struct replica_moves {
    struct nk_counter completed;
};

void replica_move_open(struct host *host)
{
    host->replica_moves = nk_alloc_zero(1, sizeof *host->replica_moves);
    nk_registry_counter(host->context->metrics, "shardhost_replica_moves_total",
                        "Total number of replica moves that leaders on this node have completed.",
                        &host->replica_moves->completed);
}

void replica_move_close(struct host *host)
{
    nk_free(host->replica_moves);
    host->replica_moves = NULL;
}

/* Describes the group for a move. A replica counts as caught up only if it is also reachable and
 * intact, because a failed replica of an idle shard never falls behind. Returns false if the group
 * is being changed or repaired. */
static bool describe_group(const struct replica *replica, struct placement_plan *out_current)
{
    const struct host *host = replica->host;
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    bool settled = group_plan_current(replica, out_current);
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

/* Returns whether a move must wait because nodes are about to stop. `result` is the group after the
 * old replica has left. Neither a manual move nor the replacement of a failed replica is
 * optional. */
static bool awaits_stop(const struct host *host, const struct placement_plan *current,
                        struct replica_move move, const struct placement_plan *result)
{
    const struct placement_replica *leaving = placement_find(current, move.from);
    bool optional = !move.manual && leaving != NULL && leaving->voter && leaving->caught_up;
    return (optional && planned_stops_postpone(host, current, result)) ||
           !planned_stops_allow(host, current, result);
}

/* Returns the group as it would be after a move that has a target. */
static struct placement_plan group_after(const struct placement_plan *current,
                                         struct replica_move move)
{
    struct placement_plan result = *current;
    for (size_t i = 0; i < result.count; i++) {
        if (result.replicas[i].store == move.from) {
            result.replicas[i].store = move.to;
        }
    }
    return result;
}

/* Returns whether a move could be completed once its learner has caught up. */
static bool can_complete_move(const struct host *host, const struct placement_plan *current,
                              struct replica_move move)
{
    struct placement_plan result = group_after(current, move);
    const struct placement_replica *existing = placement_find(current, move.to);
    return move.to != move.from && (existing == NULL || !existing->voter) &&
           store_list_is_active(host, move.to) && store_list_has_disk_space(host, move.to) &&
           peers_is_reachable(host->peers, move.to) &&
           (existing != NULL || !stalled_copies_avoid(host, move.to)) &&
           !awaits_stop(host, current, move, &result);
}

/* Returns whether this host may start the copy of a manual move. The planner applies the limit to
 * its own moves. The target applies the limit when it fetches snapshots, because only the target
 * knows the copies that other leaders have started. */
static bool is_within_copy_limit(const struct host *host)
{
    size_t sending = 0;
    NK_LIST_FOR_EACH (const struct replica, replica, &host->replicas, link) {
        struct placement_plan current;
        bool settled = replica->is_leader && !replica->verification.diverged &&
                       group_plan_current(replica, &current);
        for (size_t i = 0; settled && i < current.count; i++) {
            const struct placement_replica *member = &current.replicas[i];
            sending += !member->voter && !member->caught_up &&
                       peers_is_reachable(host->peers, member->store);
        }
    }
    return sending < host->config->placement.max_concurrent_copies;
}

void replica_move_advance(struct replica *replica, struct replica_move move)
{
    struct host *host = replica->host;
    uint64_t now_us = host_now_us(host);
    struct placement_plan current;
    if (host->stopping || !replica->is_leader || replica->transferring ||
        !describe_group(replica, &current)) {
        return;
    }
    if (move.manual) {
        replica->move.manual_until_us = now_us + REQUEST_TIMEOUT_US;
    } else if (now_us < replica->move.manual_until_us &&
               (move.from != replica->move.requested_from ||
                move.to != replica->move.requested_to)) {
        return;
    }
    replica->move.requested_from = move.from;
    replica->move.requested_to = move.to;
    struct placement_plan plan = {0};
    if (move.to == 0) {
        plan = placement_shrink(move.from, replica_replication_factor(replica),
                                host->identity.store, &current);
        plan.reason = awaits_stop(host, &current, move, &plan) ? NULL : plan.reason;
    } else if (can_complete_move(host, &current, move) &&
               (placement_find(&current, move.to) != NULL ||
                store_list_accepts_copy(replica, move.to))) {
        plan = placement_move(move.from, move.to, current.replicas, current.count);
        replica_move_extend(replica);
    }
    bool adds_learner = plan.count > current.count;
    if (adds_learner && (snapshot_source_flush_is_overdue(replica) ||
                         (move.manual && !is_within_copy_limit(host)))) {
        return;
    }
    if (plan.reason != NULL && group_change_propose(replica, &current, &plan)) {
        nk_counter_add(&host->replica_moves->completed, move.to != 0 && !adds_learner);
        host->hooks->repair_needed(host);
    }
}

bool replica_move_is_postponed(const struct replica *replica)
{
    struct replica_move move = {.from = replica->move.requested_from,
                                .to = replica->move.requested_to};
    struct placement_plan current;
    if (snapshot_source_flush_is_overdue(replica)) {
        return true;
    }

    /* The planner interprets a postponed repair as a failure to flush, so an earlier move must not
     * be reported for a group that lacks a replica. */
    if (move.to == 0 || !describe_group(replica, &current) ||
        placement_find(&current, move.to) != NULL ||
        current.count < replica_replication_factor(replica)) {
        return false;
    }

    /* If a replica has failed since the request, the planner may have chosen a different move. */
    for (size_t i = 0; i < current.count; i++) {
        if (!current.replicas[i].caught_up) {
            return false;
        }
    }
    struct placement_plan result = group_after(&current, move);
    return awaits_stop(replica->host, &current, move, &result);
}

bool replica_move_in_progress(const struct replica *replica, const struct placement_plan *current)
{
    uint64_t now_us = host_now_us(replica->host);
    return now_us < replica->move.manual_until_us ||
           (now_us < replica->move.learner_until_us &&
            current->count > replica_replication_factor(replica));
}

void replica_move_extend(struct replica *replica)
{
    replica->move.learner_until_us = host_now_us(replica->host) + REQUEST_TIMEOUT_US;
}

void replica_move_cancel(struct replica *replica)
{
    replica->move = (struct replica_move_state){0};
}

void replica_move_inherit(struct replica *replica)
{
    replica->move = (struct replica_move_state){0};
    replica_move_extend(replica);
}
