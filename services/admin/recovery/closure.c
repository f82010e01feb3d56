#include "services/admin/recovery/closure.h"

#include <stdlib.h>

#include "common/base/hash.h"
#include "common/base/injected_bug.h"

#define REASON(name) NORIKV__V1__CLOSED_SHARD__REASON__##name
#define REMEDY(name) NORIKV__V1__CLOSED_SHARD__REMEDY__##name

typedef Norikv__Internal__V1__GossipedGroup gossiped_group;
typedef Norikv__Internal__V1__RecoveryReplica recovery_replica;
typedef Norikv__Internal__V1__SurvivorPosition survivor_position;

/* ---- Membership ---- */

/* Whether a replica was still a member of its group at the time of the failure. */
enum standing {
    STANDING_MEMBER,
    STANDING_REPLACED,
    STANDING_UNKNOWN,
};

static int compare_shard_with_group(const void *shard, const void *group)
{
    uint32_t left = *(const uint32_t *)shard;
    uint32_t right = (*(gossiped_group *const *)group)->shard;
    return (left > right) - (left < right);
}

static const gossiped_group *find_group(const Norikv__Internal__V1__RecoveryReport *report,
                                        uint32_t shard)
{
    gossiped_group *const *found = report->n_groups > 0
                                       ? bsearch(&shard, report->groups, report->n_groups,
                                                 sizeof *report->groups, compare_shard_with_group)
                                       : NULL;
    return found != NULL ? *found : NULL;
}

static bool lists_node(const gossiped_group *group, const char *node_id)
{
    uint32_t hash = (uint32_t)nk_xxh64(nk_bytes_of_string(node_id), 0);
    bool listed = false;
    for (size_t i = 0; i < group->n_node_hashes; i++) {
        listed |= group->node_hashes[i] == hash;
    }
    return listed;
}

/* Uses the views with the highest term, unless they are older than the replica's log. Views of the
 * same term cannot be ordered, so one view that omits the replica is sufficient. */
static enum standing standing_in_gossip(const struct recovery_reports *reports,
                                        const struct shard_survivor *survivor)
{
    const char *node_id = recovery_reports_find(reports, survivor->store)->node_id;
    uint64_t term = survivor->replica->last_term;
    enum standing standing = STANDING_UNKNOWN;
    for (size_t i = 0; i < reports->count; i++) {
        const gossiped_group *group =
            find_group(reports->items[i].message, survivor->replica->shard);
        if (group != NULL &&
            (group->term > term || (group->term == term && standing != STANDING_REPLACED))) {
            term = group->term;
            standing = lists_node(group, node_id) ? STANDING_MEMBER : STANDING_REPLACED;
        }
    }
    return standing;
}

/* Returns whether a lost store joined under the same node ID after `store`. Gossip lists only node
 * IDs, so it does not show which of the two stores was a member. */
static bool has_lost_successor(const struct nk_cluster_registry *registry, uint64_t store)
{
    const struct nk_store_record *record = nk_cluster_registry_find(registry, store);
    for (size_t i = registry->store_count; record != NULL && &registry->stores[--i] != record;) {
        if (registry->stores[i].banned &&
            strcmp(registry->stores[i].node_id, record->node_id) == 0) {
            return true;
        }
    }
    return false;
}

/* Returns whether the group could have removed a member without its knowledge. That requires either
 * a surplus member, or a store outside the configuration that has taken over the replica. A store
 * that has survived can show that it did not, because replica IDs increase, and a store persists
 * the ID of each new replica before it takes part in the group. */
static bool may_have_changed(const struct closure_input *input, uint32_t shard,
                             const struct raft_configuration *configuration)
{
    const struct nk_cluster_registry *registry = input->registry;
    for (size_t i = 0; i < registry->store_count; i++) {
        const struct nk_store_record *record = &registry->stores[i];
        const struct recovery_report *report = recovery_reports_find(input->reports, record->store);
        bool spare = record->banned || nk_store_in_service(record->state);
        for (size_t k = 0; k < configuration->count; k++) {
            const struct raft_member *member = &configuration->members[k];
            spare &= member->store != record->store &&
                     (report == NULL || report->message->highest_replica_ids[shard] > member->id);
        }
        if (spare) {
            return true;
        }
    }
    return configuration->count > registry->settings.replication_factor;
}

/* A replica that was replaced while its node was offline does not know about the replacement, so
 * its own configuration is not sufficient. */
static enum standing standing_of(const struct closure_input *input,
                                 const struct shard_survivor *survivor)
{
    struct raft_configuration configuration = shard_plan_configuration(survivor->replica);
    enum standing gossiped = standing_in_gossip(input->reports, survivor);
    if (gossiped == STANDING_REPLACED ||
        raft_member_position(&configuration, survivor->replica->id) == configuration.count ||
        nk_store_is_lost(nk_cluster_registry_state(input->registry, survivor->store))) {
        return STANDING_REPLACED;
    }
    return has_lost_successor(input->registry, survivor->store) ||
                   (gossiped == STANDING_UNKNOWN &&
                    may_have_changed(input, survivor->replica->shard, &configuration))
               ? STANDING_UNKNOWN
               : STANDING_MEMBER;
}

/* ---- Missed writes ---- */

/* Returns whether any host knows a committed write that the replica's log does not reach. */
static bool has_missed_writes(const struct recovery_reports *reports,
                              const recovery_replica *replica)
{
    bool missed = false;
    for (size_t i = 0; i < reports->count; i++) {
        const gossiped_group *group = find_group(reports->items[i].message, replica->shard);
        missed |= group != NULL && (group->write_term != replica->last_term
                                        ? group->write_term > replica->last_term
                                        : group->write_index > replica->last_index);
    }
    return missed && !NK_BUG_INJECTED(missed_writes_ignored);
}

/* ---- Backups ---- */

static bool is_behind(const survivor_position *position, const struct shard_backup *backup)
{
    return backup->term != position->term ? backup->term > position->term
                                          : backup->index > position->index;
}

static Norikv__V1__ClosedShard__Remedy choose_remedy(const struct newest_backups *backups,
                                                     uint32_t shard,
                                                     const survivor_position *position)
{
    if (backups->error[0] != '\0') {
        return REMEDY(READ_BACKUPS);
    }
    if (position->index == 0 && backups->shards[shard].id != NULL) {
        return REMEDY(RESTORE);
    }
    return is_behind(position, &backups->shards[shard]) ? REMEDY(REPLACE) : REMEDY(ACCEPT);
}

/* Describes a shard whose contents are those of `replica`, which is NULL for an empty shard. */
static struct closure describe_closure(const struct newest_backups *backups, uint32_t shard,
                                       const recovery_replica *replica)
{
    struct closure closure = {NORIKV__V1__CLOSED_SHARD__INIT,
                              NORIKV__INTERNAL__V1__SURVIVOR_POSITION__INIT};
    if (replica != NULL && replica->awaiting_restore != NULL) {
        closure.survivor = *replica->awaiting_restore;
    } else if (replica != NULL) {
        closure.survivor.term = replica->last_term;
        closure.survivor.index = replica->last_index;
        closure.survivor.wall_ms = replica->last_write_ms;
    }
    Norikv__V1__ClosedShard *description = &closure.description;
    description->shard = shard;
    description->remedy = replica != NULL && replica->restoring
                              ? REMEDY(REPEAT_RESTORE)
                              : choose_remedy(backups, shard, &closure.survivor);
    description->last_write_ms = closure.survivor.wall_ms;
    if (backups->shards[shard].id != NULL) {
        description->backup_id = (char *)backups->shards[shard].id;
        description->backup_ms = backups->shards[shard].began_ms;
    }
    const struct shard_backup *corrupt = &backups->corrupt_shards[shard];
    const survivor_position intact = {.term = backups->shards[shard].term,
                                      .index = backups->shards[shard].index};
    if (is_behind(&closure.survivor, corrupt) && is_behind(&intact, corrupt)) {
        description->corrupt_backup_id = (char *)corrupt->id;
    }
    return closure;
}

/* ---- Closures ---- */

bool closure_of_restart(const struct closure_input *input, uint32_t shard,
                        const struct shard_plan *plan, struct closure *out_closure)
{
    const recovery_replica *replica = plan != NULL ? plan->best.replica : NULL;
    struct closure closure = describe_closure(input->backups, shard, replica);
    enum standing standing = replica != NULL ? standing_of(input, &plan->best) : STANDING_UNKNOWN;
    Norikv__V1__ClosedShard__Reason *reason = &closure.description.reason;
    if (replica == NULL) {
        *reason = REASON(NO_SURVIVOR);
    } else if (standing == STANDING_REPLACED) {
        *reason = replica->salvaged ? REASON(SALVAGED) : REASON(REPLACED);
    } else if (is_behind(&closure.survivor, &input->backups->shards[shard]) ||
               is_behind(&closure.survivor, &input->backups->corrupt_shards[shard])) {
        /* A corrupt backup cannot be restored, but it still proves that writes are missing. */
        *reason = REASON(BEHIND_BACKUP);
    } else if (plan->best_is_behind) {
        /* The missing entries may include an order to rebuild this replica. */
        *reason = REASON(BEHIND_REPLICA);
    } else if (has_missed_writes(input->reports, replica)) {
        *reason = REASON(MISSED_WRITES);
    } else if (standing == STANDING_UNKNOWN) {
        *reason = REASON(MEMBERS_UNKNOWN);
    } else if (input->backups->error[0] != '\0') {
        *reason = REASON(BACKUPS_UNREADABLE);
    } else {
        return false;
    }
    *out_closure = closure;
    return true;
}

bool closure_of_replica(const struct closure_input *input, const recovery_replica *replica,
                        struct closure *out_closure)
{
    if (replica == NULL || (replica->awaiting_restore == NULL && !replica->restoring)) {
        return false;
    }
    *out_closure = describe_closure(input->backups, replica->shard, replica);
    return true;
}
