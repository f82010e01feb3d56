/* Checks invariants across replicas by inspecting the shardhosts directly. */

#include "common/base/alloc.h"
#include "services/shardhost/shardhost.h"
#include "tests/sim/check/replication.h"
#include "tests/sim/shardhost/tier2.h"

/* The leader of each term of each shard. */
struct leader_history {
    struct leader {
        uint32_t shard;
        uint64_t term;
        size_t process;
        uint64_t incarnation;
    } *list;
    size_t count;
    size_t capacity;
};

static void record_leader(struct sim_process *process, uint32_t shard, uint64_t term)
{
    struct leader_history *leaders = process->world->tier2->leaders;
    for (size_t i = leaders->count; i > 0; i--) {
        const struct leader *leader = &leaders->list[i - 1];
        if (leader->shard == shard && leader->term == term) {
            if (leader->process != process->node->number ||
                leader->incarnation != process->incarnation) {
                sim_fail(process->world, SIM_CHECK_TERM,
                         "shard %u has two leaders in term %llu: node%zu and node%zu", shard,
                         (unsigned long long)term, leader->process, process->node->number);
            }
            return;
        }
    }
    leaders->list =
        nk_grow(leaders->list, leaders->count, &leaders->capacity, sizeof *leaders->list);
    leaders->list[leaders->count++] =
        (struct leader){shard, term, process->node->number, process->incarnation};
    sim_trace(process->world, "leader", process->name, shard);
}

void tier2_check_leaders(struct sim_process *process)
{
    if (process->world->tier2->leaders == NULL) {
        process->world->tier2->leaders = nk_alloc_zero(1, sizeof *process->world->tier2->leaders);
    }
    for (uint32_t id = 0; id <= TIER2_SHARDS; id++) {
        struct shardhost_replica replica;
        if (shardhost_inspect(process->role, id, &replica) && replica.is_leader) {
            record_leader(process, id, replica.term);
        }
    }
}

size_t tier2_count_leader_changes(const struct tier2 *tier2)
{
    return tier2->leaders->count;
}

bool tier2_leads_any_shard(const struct sim_process *process, uint32_t count)
{
    bool leads = false;
    for (uint32_t id = 0; id < count; id++) {
        struct shardhost_replica replica;
        leads |= shardhost_inspect(process->role, id, &replica) && replica.is_leader;
    }
    return leads;
}

void tier2_free_leader_history(struct tier2 *tier2)
{
    if (tier2->leaders != NULL) {
        nk_free(tier2->leaders->list);
        nk_free(tier2->leaders);
    }
}

/* ---- Convergence ---- */

struct group {
    struct shardhost_replica replicas[TIER2_SHARDHOSTS_MAX];
    size_t count;

    /* The replica that holds a lease, or NULL. */
    const struct shardhost_replica *leader;
};

static void inspect_group(const struct tier2 *tier2, uint32_t id, struct group *out_group)
{
    *out_group = (struct group){0};
    for (size_t i = 1; i <= tier2->count; i++) {
        struct shardhost_replica *replica = &out_group->replicas[out_group->count];
        if (tier2_process(tier2, i)->role != NULL &&
            shardhost_inspect(tier2_process(tier2, i)->role, id, replica)) {
            out_group->count++;
            out_group->leader = replica->lease_valid ? replica : out_group->leader;
        }
    }
}

static const struct shardhost_replica *find_replica(const struct group *group, uint64_t store)
{
    for (size_t i = 0; i < group->count; i++) {
        if (group->replicas[i].store == store) {
            return &group->replicas[i];
        }
    }
    return NULL;
}

static bool group_converged(struct tier2 *tier2, uint32_t id, struct nk_text *reason)
{
    struct group group;
    inspect_group(tier2, id, &group);
    nk_text_printf(reason, "shard %u", id);
    if (group.leader == NULL) {
        nk_text_add(reason, " has no leader");
        return false;
    }
    if (group.count > group.leader->store_count) {
        nk_text_add(reason, ": a removed replica has not been deleted");
        return false;
    }
    for (size_t i = 0; i < group.leader->store_count; i++) {
        const struct shardhost_replica *replica = find_replica(&group, group.leader->stores[i]);
        if (replica == NULL || replica->applied != group.leader->last) {
            nk_text_printf(reason, ": a replica has applied %" PRIu64 " of %" PRIu64 " entries",
                           replica != NULL ? replica->applied : 0, group.leader->last);
            return false;
        }
        if (replica->awaits_clock && replica->last == replica->applied) {
            sim_fail(tier2->world, SIM_CHECK_AVAILABILITY,
                     "shard %u: reads are waiting for a truncated entry", id);
            return false;
        }
        if (replica->applied == group.leader->applied &&
            replica->digest_first == group.leader->digest_first &&
            replica->digest != group.leader->digest) {
            sim_fail(tier2->world, SIM_CHECK_DIVERGENCE,
                     "two replicas of shard %u differ at index %llu", id,
                     (unsigned long long)replica->applied);
            return false;
        }
    }
    return true;
}

bool tier2_is_converged(struct sim_world *world, struct nk_text *reason)
{
    struct tier2 *tier2 = world->tier2;
    bool converged = true;
    for (uint32_t id = 0; id <= TIER2_SHARDS && converged; id++) {
        reason->size = 0;
        converged = group_converged(tier2, id, reason);
    }
    return converged;
}

bool tier2_is_fully_replicated(struct sim_world *world, struct nk_text *reason)
{
    const struct tier2 *tier2 = world->tier2;
    if (!tier2_is_converged(world, reason)) {
        return false;
    }
    reason->size = 0;
    void *roles[TIER2_SHARDHOSTS_MAX];
    for (size_t i = 1; i <= tier2->count; i++) {
        const struct sim_process *process = tier2_process(tier2, i);
        const char *cause = "not running";
        if (process->role == NULL || !nk_health_ready(process->context.health, &cause)) {
            nk_text_printf(reason, "%s is not ready: %s", process->name, cause);
            return false;
        }
        roles[i - 1] = process->role;
    }
    return sim_groups_fully_replicated(roles, tier2->count, &world->config, reason);
}
