/* Nothing here is persisted. The lease table has the state of each keyspace, and the heartbeats
 * have the usage of each disk, so any leader continues where its predecessor has stopped. */

#include "services/shardhost/api/inline_values.h"

#include "common/base/alloc.h"
#include "common/service/schema.h"
#include "services/shardhost/api/write.h"
#include "services/shardhost/maintenance/expiration.h"
#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/membership/cluster_version.h"
#include "services/shardhost/replica/copy_space.h"

/* Values are added below the first share of a disk's capacity, and removed above the second. The
 * gap exceeds the growth between two heartbeats, so adding does not cause a removal by itself. */
constexpr uint64_t ADD_BELOW_PERCENT = 50;
constexpr uint64_t REMOVE_ABOVE_PERCENT = 75;

/* The actions, in the order of their precedence among the members of a shard. */
enum action { ACTION_ADD, ACTION_WAIT, ACTION_REMOVE };

struct inline_values {
    /* The monotonic time of the next search for shards that need steps. */
    uint64_t search_us;
};

/* Nothing is added while a member is unreachable, because its disk might be the smallest. */
static enum action action_for_member(const struct host *host, uint64_t store)
{
    struct peers_state state = {.capacity_bytes = disk_data_limit_bytes(&host->disk),
                                .used_bytes = copy_space_used_bytes(host)};
    if ((store != host->identity.store && !peers_state_of(host->peers, store, &state)) ||
        state.capacity_bytes == UINT64_MAX) {
        return ACTION_WAIT;
    }
    uint64_t percent_bytes = state.capacity_bytes / 100;
    return state.used_bytes > percent_bytes * REMOVE_ABOVE_PERCENT ? ACTION_REMOVE
           : state.used_bytes < percent_bytes * ADD_BELOW_PERCENT  ? ACTION_ADD
                                                                   : ACTION_WAIT;
}

static enum action action_for_shard(const struct replica *replica)
{
    if (replica->state != REPLICA_RUNNING || !replica->is_leader ||
        !nk_schema_has(cluster_version_current(replica->host), NK_SCHEMA_INLINE_VALUES)) {
        return ACTION_WAIT;
    }
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    enum action action = ACTION_ADD;
    for (size_t i = 0; i < members->count; i++) {
        enum action other = action_for_member(replica->host, members->members[i].store);
        action = other > action ? other : action;
    }
    return action;
}

/* A command has no effect during a deletion. */
static bool needs_step(const struct kv_lease_report *keyspace, enum action action)
{
    return action != ACTION_WAIT && keyspace->keyspace_id != 0 &&
           keyspace->deletion_phase == KEYSPACE_NOT_DELETING &&
           keyspace->inlining !=
               (action == ACTION_ADD ? KEYSPACE_INLINING_ALL : KEYSPACE_INLINING_NONE);
}

static bool propose_step(struct replica *replica, const struct kv_lease_report *keyspace,
                         enum action action)
{
    Norikv__Internal__V1__KeyspaceWrite step = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__INIT;
    step.command_case = NORIKV__INTERNAL__V1__KEYSPACE_WRITE__COMMAND_INLINE_VALUES;
    step.inline_values = action == ACTION_ADD;
    if (!write_propose_step(replica, keyspace, &step, KV_INLINING_STEP_KEYS,
                            &replica->keyspaces.inlining_index)) {
        return false;
    }
    nk_counter_add(&replica->host->metrics.inlining_steps, 1);
    return true;
}

/* A shard has one step in progress, so that its writes wait for one step at most. */
static bool has_step_in_progress(const struct replica *replica)
{
    return replica->state == REPLICA_RUNNING && replica->is_leader &&
           replica->keyspaces.term == replica->term &&
           replica_applied(replica).index < replica->keyspaces.inlining_index;
}

bool inline_values_propose_steps(struct host *host)
{
    bool has_proposed = false;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_INLINING) {
        if (has_step_in_progress(replica)) {
            continue;
        }
        enum action action = action_for_shard(replica);
        bool has_work = false;
        const struct lease_keyspace *keyspace;
        for (size_t at = 0;
             action != ACTION_WAIT && (keyspace = lease_table_next(replica, &at)) != NULL;) {
            if (needs_step(&keyspace->state, action)) {
                has_work = true;
                if (propose_step(replica, &keyspace->state, action)) {
                    has_proposed = true;
                    break;
                }
            }
        }
        work_queue_set(replica, WORK_INLINING, has_work);
    }
    return has_proposed;
}

uint64_t inline_values_tick(struct host *host)
{
    if (host->tick_us < host->inline_values->search_us) {
        return UINT64_MAX;
    }
    host->inline_values->search_us = host->tick_us + EXPIRATION_INTERVAL_US;
    int64_t pending_count = 0;
    WORK_QUEUE_FOR_EACH (replica, host, WORK_KEYSPACES) {
        enum action action = action_for_shard(replica);
        const struct lease_keyspace *keyspace;
        for (size_t at = 0; replica->state == REPLICA_RUNNING &&
                            (keyspace = lease_table_next(replica, &at)) != NULL;) {
            const struct kv_lease_report *state = &keyspace->state;
            pending_count += state->keyspace_id != 0 && state->inlining != KEYSPACE_INLINING_ALL;
            if (needs_step(state, action)) {
                work_queue_set(replica, WORK_INLINING, true);
            }
        }
    }
    nk_gauge_set(&host->metrics.keyspaces_not_inlined, pending_count);
    return UINT64_MAX;
}

uint64_t inline_values_next_us(const struct host *host)
{
    WORK_QUEUE_FOR_EACH (replica, host, WORK_INLINING) {
        if (!has_step_in_progress(replica)) {
            return write_next_step_us(host);
        }
    }
    return UINT64_MAX;
}

void inline_values_open(struct host *host)
{
    host->inline_values = nk_alloc_zero(1, sizeof *host->inline_values);
}

void inline_values_close(struct host *host)
{
    nk_free(host->inline_values);
    host->inline_values = NULL;
}
