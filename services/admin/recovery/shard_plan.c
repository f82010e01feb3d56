#include "services/admin/recovery/shard_plan.h"

#include "common/base/hash.h"
#include "common/base/units.h"
#include "common/registry/replica_id.h"
#include "proto/binary.h"

typedef Norikv__Internal__V1__RecoveryReplica recovery_replica;

struct raft_configuration shard_plan_configuration(const recovery_replica *replica)
{
    struct raft_configuration configuration;
    return raft_configuration_decode(nk_bytes_of_binary(replica->configuration), &configuration)
               ? configuration
               : (struct raft_configuration){0};
}

/* Returns whether the log of `a` is more up to date than the log of `b` (Ongaro's dissertation,
 * section 3.6.1). */
static bool has_newer_log(const recovery_replica *a, const recovery_replica *b)
{
    return a->last_term != b->last_term ? a->last_term > b->last_term
                                        : a->last_index > b->last_index;
}

static bool would_grant_vote(const struct shard_survivor *voter, raft_id id,
                             const recovery_replica *candidate)
{
    if (voter->replica == NULL) {
        /* A vote request creates a replica that has never existed on the store. */
        return id > voter->highest_id;
    }
    return voter->replica->id == id && voter->replica->may_vote &&
           !has_newer_log(voter->replica, candidate);
}

static bool can_win_election(const recovery_replica *candidate,
                             const struct shard_survivor *survivors, size_t count)
{
    struct raft_configuration configuration = shard_plan_configuration(candidate);
    bool votes[RAFT_MEMBERS_MAX] = {false};
    for (size_t i = 0; i < configuration.count; i++) {
        const struct raft_member *member = &configuration.members[i];
        for (size_t j = 0; j < count; j++) {
            votes[i] |= survivors[j].store == member->store &&
                        would_grant_vote(&survivors[j], member->id, candidate);
        }
    }
    return candidate->may_campaign && configuration.count > 0 &&
           raft_has_quorum(&configuration, votes);
}

/* Returns whether the group has elected a corrupt replica that no intact survivor can replace. The
 * group then has a quorum, but never becomes available. */
static bool lacks_successor(const struct shard_survivor *survivors, size_t count, uint64_t term)
{
    const recovery_replica *leader = NULL;
    for (size_t i = 0; i < count; i++) {
        const recovery_replica *replica = survivors[i].replica;
        if (replica != NULL && replica->awaits_successor && replica->term == term) {
            leader = replica;
        }
    }
    for (size_t i = 0; leader != NULL && i < count; i++) {
        const recovery_replica *replica = survivors[i].replica;
        for (size_t k = 0; replica != NULL && k < leader->n_successors; k++) {
            if (replica->id == leader->successors[k] && !replica->corrupt) {
                return false;
            }
        }
    }
    return leader != NULL;
}

static bool is_voter(const recovery_replica *replica)
{
    struct raft_configuration configuration = shard_plan_configuration(replica);
    return raft_is_voter(&configuration, replica->id);
}

/* Ties are broken by the replica ID, so that every admin process chooses the same replica. */
static bool is_better_survivor(const struct shard_survivor *survivor,
                               const struct shard_survivor *best_survivor)
{
    const recovery_replica *replica = survivor->replica;
    const recovery_replica *best = best_survivor->replica;
    if (best == NULL) {
        return true;
    }
    if (replica->rebuild_ordered != best->rebuild_ordered && replica->last_index > 0 &&
        best->last_index > 0) {
        return best->rebuild_ordered;
    }
    if (has_newer_log(replica, best) || has_newer_log(best, replica)) {
        return has_newer_log(replica, best);
    }
    return survivor->is_last_resort != best_survivor->is_last_resort ? best_survivor->is_last_resort
                                                                     : replica->id < best->id;
}

/* A member that a survivor has deleted counts as newer. It was either discarded because it was
 * corrupt, or removed by a configuration that `best` lacks. */
static bool is_behind_survivor(const recovery_replica *best, const struct shard_survivor *survivors,
                               size_t count)
{
    struct raft_configuration configuration = shard_plan_configuration(best);
    bool behind = false;
    for (size_t i = 0; i < count; i++) {
        const struct shard_survivor *other = &survivors[i];
        behind |= other->replica != NULL && has_newer_log(other->replica, best);
        for (size_t k = 0; other->replica == NULL && k < configuration.count; k++) {
            const struct raft_member *member = &configuration.members[k];
            behind |= member->store == other->store && member->id <= other->highest_id;
        }
    }
    return behind;
}

/* Lists the members whose logs end in the same term as the best log, and are therefore prefixes of
 * it. Any other log could conflict with the best log below its commit index. */
static void list_learners(const struct shard_survivor *survivors, size_t count,
                          struct shard_plan *plan)
{
    const recovery_replica *best = plan->best.replica;
    struct raft_configuration configuration = shard_plan_configuration(best);
    for (size_t i = 0; i < configuration.count; i++) {
        bool remains = false;
        for (size_t j = 0; j < count; j++) {
            const recovery_replica *replica = survivors[j].replica;
            remains |= replica != NULL && replica != best &&
                       replica->id == configuration.members[i].id && !replica->corrupt &&
                       !replica->rebuild_ordered && replica->last_term == best->last_term;
        }
        if (remains) {
            plan->learners[plan->learner_count++] = configuration.members[i].id;
        }
    }
}

static uint64_t hash_survivor(const struct shard_survivor *survivor)
{
    static const recovery_replica none;
    const recovery_replica *replica = survivor->replica != NULL ? survivor->replica : &none;
    const uint64_t fields[] = {survivor->store,     survivor->highest_id,
                               replica->id,         replica->last_term,
                               replica->last_index, (uint64_t)replica->corrupt};
    return nk_xxh64(nk_bytes_of(fields, sizeof fields), 0);
}

struct shard_plan shard_plan_make(const struct shard_survivor *survivors, size_t count)
{
    struct shard_plan plan = {0};
    bool has_corrupt = false;
    bool electable = false;
    for (size_t i = 0; i < count; i++) {
        const recovery_replica *replica = survivors[i].replica;
        plan.fingerprint += hash_survivor(&survivors[i]);
        if (replica == NULL) {
            continue;
        }
        plan.highest_term = nk_max_u64(plan.highest_term, replica->term);
        if (replica->leads && (plan.leader == NULL || replica->term > plan.leader->term)) {
            plan.leader = replica;
        }
        has_corrupt |= replica->corrupt;
        electable = electable || can_win_election(replica, survivors, count);
        if (!replica->corrupt && is_better_survivor(&survivors[i], &plan.best)) {
            plan.best = survivors[i];
        }
    }
    plan.has_data = plan.best.replica != NULL && plan.best.replica->last_index > 0;
    plan.best_is_voter = plan.has_data && is_voter(plan.best.replica);
    plan.best_is_behind = plan.has_data && is_behind_survivor(plan.best.replica, survivors, count);
    if (plan.has_data && plan.best.replica->diverged) {
        list_learners(survivors, count, &plan);
    }
    bool blocked_by_corruption =
        has_corrupt && (!plan.has_data || lacks_successor(survivors, count, plan.highest_term));
    plan.verdict = plan.leader != NULL     ? SHARD_AVAILABLE
                   : blocked_by_corruption ? SHARD_CORRUPT
                   : electable             ? SHARD_ELECTABLE
                   : plan.has_data         ? SHARD_QUORUM_LOST
                                           : SHARD_DATA_LOST;

    /* The ID is the only trace of the term of a replica that is missing or unreadable. If an
     * earlier recovery has created that replica, the next one needs a higher term. */
    for (size_t i = 0; i < count; i++) {
        if (survivors[i].replica == NULL || survivors[i].replica->corrupt) {
            plan.highest_term =
                nk_max_u64(plan.highest_term, nk_replica_id_term(survivors[i].highest_id));
        }
    }
    return plan;
}
