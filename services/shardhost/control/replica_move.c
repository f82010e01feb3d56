#include "services/shardhost/control/replica_move.h"

#include "common/base/alloc.h"
#include "services/shardhost/control/group_change.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/control/store_list.h"
#include "services/shardhost/replica/replica.h"

/* A new leader rejects placement steps for this long. An operator's move that was in progress is
 * repeated within that time, and takes precedence. */
#define OPERATOR_GRACE_US (500 * NK_US_PER_MS)

struct replica_moves {
    struct nk_counter moves;
};

void replica_move_open(struct host *host)
{
    host->replica_moves = nk_alloc_zero(1, sizeof *host->replica_moves);
    nk_registry_counter(
        host->context->metrics, "shardhost_replica_moves_total",
        "Total number of replica moves that leaders on this node have carried out for "
        "automatic placement.",
        &host->replica_moves->moves);
}

void replica_move_close(struct host *host)
{
    nk_free(host->replica_moves);
    host->replica_moves = NULL;
}

bool replica_move_in_progress(const struct replica *replica, const struct placement_plan *current)
{
    const struct host *host = replica->host;
    return host_now_us(host) < replica->repair.move.until_us &&
           (replica->repair.move.to != 0 || current->count > replica_replication_factor(replica));
}

void replica_move_request(struct replica *replica, uint64_t from, uint64_t to)
{
    struct host *host = replica->host;
    replica->repair.move = (struct replica_move){from, to, host_now_us(host) + REPLICA_MOVE_US};
}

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
    return to != from && (existing == NULL || !existing->voter) && store_list_is_active(host, to) &&
           store_list_has_disk_space(host, to) && peers_is_reachable(host->peers, to) &&
           !awaits_stop(host, current, from, &result);
}

void replica_move_step(struct replica *replica, uint64_t from, uint64_t to)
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
    if (plan.reason != NULL && group_change_propose(replica, &current, &plan)) {
        nk_counter_add(&host->replica_moves->moves, to != 0 && plan.count < current.count);
        replica_report_repair(replica,
                              plan.count > current.count ? group_plan_copying_mask(&plan) : 0);
        host->hooks->repair_needed(host);
    }
}
