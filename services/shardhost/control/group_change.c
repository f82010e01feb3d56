#include "services/shardhost/control/group_change.h"

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "services/shardhost/control/group_plan.h"
#include "services/shardhost/control/planned_stops.h"
#include "services/shardhost/repair/verification.h"
#include "services/shardhost/replica/replica.h"

#define LOG_INTERVAL_US       (2 * NK_US_PER_SEC)
#define REASONS_MAX           ((size_t)16)

/* The time from the start of a failed leader transfer to the next attempt. */
#define TRANSFER_RETRY_US_MIN NK_US_PER_SEC
#define TRANSFER_RETRY_US_MAX (16 * NK_US_PER_SEC)

struct group_change {
    /* The configuration changes since the last summary in the log, counted by reason. */
    struct {
        const char *reason;
        size_t count;
    } unlogged[REASONS_MAX];
    uint64_t log_due_us;
};

void group_change_open(struct host *host)
{
    host->group_change = nk_alloc_zero(1, sizeof *host->group_change);
}

void group_change_close(struct host *host)
{
    nk_free(host->group_change);
    host->group_change = NULL;
}

void group_change_record(struct host *host, const char *reason)
{
    struct group_change *changes = host->group_change;
    if (changes->unlogged[0].reason == NULL) {
        changes->log_due_us = host_now_us(host) + LOG_INTERVAL_US;
    }
    size_t i = 0;
    while (changes->unlogged[i].reason != NULL && changes->unlogged[i].reason != reason) {
        i++;
        NK_ASSERT(i < REASONS_MAX);
    }
    changes->unlogged[i].reason = reason;
    changes->unlogged[i].count++;
}

bool group_change_log_summary(struct host *host)
{
    struct group_change *changes = host->group_change;
    if (host_now_us(host) < changes->log_due_us) {
        return changes->unlogged[0].reason != NULL;
    }
    for (size_t i = 0; i < REASONS_MAX && changes->unlogged[i].reason != NULL; i++) {
        nk_log_info(&host->env->log, "shardhost", changes->unlogged[i].reason,
                    NK_LOG_NUMBER("shards", changes->unlogged[i].count));
    }
    memset(changes->unlogged, 0, sizeof changes->unlogged);
    return false;
}

enum nk_err group_change_transfer_leadership(struct replica *replica, raft_id successor)
{
    struct replica_group_change *state = &replica->group_change;
    uint64_t now_us = host_now_us(replica->host);
    if (now_us < state->transfer_retry_us) {
        return NK_BUSY;
    }
    enum nk_err err = replica_transfer_leadership(replica, successor);
    if (err == NK_OK) {
        state->transfer_retry_us = now_us + nk_backoff(TRANSFER_RETRY_US_MIN, TRANSFER_RETRY_US_MAX,
                                                       state->transfer_count++);
    }
    return err;
}

/* Returns whether a comparison of the data permits the removal of a member that may have the last
 * correct copy. The member may be unable to take part, so the other members are compared as
 * well. */
static bool may_remove_member(struct replica *replica, const struct placement_plan *current,
                              const struct raft_member *member)
{
    const struct placement_replica *leaving = placement_find(current, member->store);
    bool is_unfinished_copy = !leaving->voter && !leaving->caught_up &&
                              (current->count > 2 || raft_match(replica->raft, member->id) == 0);
    if (is_unfinished_copy || replica_member_is_lost(replica, member)) {
        return true;
    }

    /* A lagging member may never catch up, so it cannot delay its removal indefinitely. */
    bool permitted = verification_compare_member(replica, member) ||
                     (!leaving->caught_up && verification_has_timed_out(replica));
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; permitted && i < members->count; i++) {
        const struct raft_member *other = &members->members[i];
        const struct placement_replica *entry = placement_find(current, other->store);
        permitted = other->id == replica->replica_id || !entry->caught_up ||
                    verification_compare_member(replica, other);
    }
    return permitted;
}

static bool may_remove_members(struct replica *replica, const struct placement_plan *current,
                               const struct placement_plan *plan)
{
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    for (size_t i = 0; i < members->count; i++) {
        const struct raft_member *member = &members->members[i];
        if (placement_find(plan, member->store) == NULL &&
            !may_remove_member(replica, current, member)) {
            return false;
        }
    }
    return true;
}

bool group_change_propose(struct replica *replica, const struct placement_plan *current,
                          const struct placement_plan *plan)
{
    struct host *host = replica->host;
    if (replica->verification.diverged || !planned_stops_allow(host, current, plan) ||
        !may_remove_members(replica, current, plan)) {
        return false;
    }
    if (placement_find(plan, host->identity.store) == NULL &&
        group_change_transfer_leadership(replica, 0) != NK_INVALID) {
        /* Transfer leadership before removing this replica, so that clients do not wait for an
         * election. */
        return false;
    }
    struct raft_configuration configuration =
        group_plan_next(plan, raft_current_configuration(replica->raft),
                        group_plan_replica_id(replica->term, replica->group_change.assigned_ids));
    if (replica_configure(replica, &configuration) != NK_OK) {
        return false;
    }
    replica->group_change.assigned_ids++;
    verification_expire_comparison(replica);
    group_change_record(host, plan->reason);
    return true;
}

void group_change_leadership_changed(struct replica *replica, bool new_term)
{
    replica->group_change = (struct replica_group_change){
        .assigned_ids = new_term ? 0 : replica->group_change.assigned_ids,
    };
}
