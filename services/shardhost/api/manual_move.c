#include "services/shardhost/api/manual_move.h"

#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/replica_move.h"
#include "services/shardhost/control/stalled_copies.h"
#include "services/shardhost/control/store_list.h"
#include "services/shardhost/membership/membership.h"

/* Returns the group member on the node, ignoring the store `except`, or NULL. */
static const struct raft_member *find_member_on_node(const struct replica *replica,
                                                     const char *node_id, uint64_t except)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (member->store != except && node_id[0] != '\0' &&
            strcmp(peer_addresses_resolve_node(replica->host, member->store), node_id) == 0) {
            return member;
        }
    }
    return NULL;
}

static const struct raft_member *find_member_on_store(const struct replica *replica, uint64_t store)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        if (members->members[i].store == store) {
            return &members->members[i];
        }
    }
    return NULL;
}

/* Selects the replica to remove. An unreachable voter is preferred, because removing it does not
 * reduce availability. */
static uint64_t choose_leaving(const struct replica *replica, uint64_t to,
                               const struct placement_plan *current)
{
    const struct host *host = replica->host;
    for (size_t i = 0; i < current->count; i++) {
        uint64_t store = current->replicas[i].store;
        if (current->replicas[i].voter && store != host->identity.store &&
            !peers_is_reachable(host->peers, store)) {
            return store;
        }
    }
    return placement_displaced(replica->shard_id, to, current->replicas, current->count);
}

/* Moves a replica to the store `to`, replacing `leaving`, or any member if `leaving` is NULL. */
static void move_replica(struct replica *replica, uint64_t to, const struct raft_member *leaving)
{
    struct placement_plan current;

    /* Do nothing while a configuration change is in progress. */
    if (group_plan_current(replica, &current)) {
        uint64_t from = leaving != NULL ? leaving->store : choose_leaving(replica, to, &current);
        replica_move_advance(replica,
                             (struct replica_move){.from = from, .to = to, .manual = true});
    }
}

static enum nk_err reject_move(const char *message, const char **out_message)
{
    *out_message = message;
    return NK_CONFLICT;
}

enum nk_err manual_move_advance(struct replica *replica, const struct manual_move *move,
                                const struct raft_member **out_voter, const char **out_message)
{
    const struct host *host = replica->host;
    const struct raft_member *target = find_member_on_store(replica, move->to);
    const struct raft_member *leaving = find_member_on_node(replica, move->from_node, move->to);
    size_t count = raft_current_configuration(replica->raft)->count;
    if (target != NULL && target->before == RAFT_VOTER && target->after == RAFT_VOTER) {
        if (leaving != NULL && leaving->after != RAFT_VOTER &&
            count > replica_replication_factor(replica)) {
            /* The target has taken over the vote, and the source is about to be removed. */
            return NK_BUSY;
        }
        if (leaving != NULL) {
            return reject_move("the node already has a replica of the shard", out_message);
        }
        *out_voter = target;
        return NK_OK;
    }
    if (replica->verification.diverged) {
        return reject_move("the shard's replicas have diverged; see `norikvctl status`",
                           out_message);
    }
    if (target != NULL && leaving == NULL && count <= replica_replication_factor(replica)) {
        /* The learner was added to reach the replication factor rather than to replace another
         * replica. It is promoted when it has caught up, except in a group of two. */
        return move->becomes_leader && count == 2
                   ? reject_move("the node has no voting replica of the shard", out_message)
                   : NK_BUSY;
    }
    if (target == NULL && membership_registry(host) != NULL &&
        membership_store_state(host, move->to) != NK_STORE_ACTIVE) {
        return reject_move("the node is not an active member of the cluster", out_message);
    }
    if (target == NULL && stalled_copies_avoid(host, move->to)) {
        return reject_move("a recent copy to the node made no progress; check the node's log, and "
                           "try again later",
                           out_message);
    }
    if (target == NULL && leaving == NULL && move->from_node[0] != '\0') {
        return reject_move("the source node has no replica of the shard", out_message);
    }
    if (target == NULL && !store_list_accepts_copy(replica, move->to)) {
        return reject_move("the replica does not fit below the node's disk.high_watermark_percent; "
                           "free disk space or choose another node",
                           out_message);
    }
    if (target == NULL && leaving == NULL && count < replica_replication_factor(replica)) {
        /* Wait until the group has been repaired. A move would evict a healthy voter from a group
         * that is already under-replicated. */
        return NK_BUSY;
    }
    move_replica(replica, move->to, leaving);
    return NK_BUSY;
}
