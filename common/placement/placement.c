#include "common/placement/placement.h"

#include "common/base/assert.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"
#include "common/placement/target_rank.h"

const struct placement_replica *placement_find(const struct placement_plan *plan, uint64_t store)
{
    for (size_t i = 0; i < plan->count; i++) {
        if (plan->replicas[i].store == store) {
            return &plan->replicas[i];
        }
    }
    return NULL;
}

/* The named zones of a group's replicas, with one entry for each replica that is not lost. */
struct zones {
    const char *names[PLACEMENT_REPLICAS_MAX];
    size_t count;
};

static struct zones list_zones(const struct placement_plan *plan,
                               const struct placement_store *stores, size_t store_count)
{
    struct zones zones = {0};
    for (size_t i = 0; i < store_count; i++) {
        const struct placement_replica *replica = placement_find(plan, stores[i].id);
        if (replica != NULL && !replica->lost && stores[i].zone != NULL &&
            stores[i].zone[0] != '\0') {
            zones.names[zones.count++] = stores[i].zone;
        }
    }
    return zones;
}

static uint64_t capacity_of(const struct placement_store *store)
{
    return nk_min_u64(store->capacity_bytes, CAPACITY_BYTES_MAX);
}

static uint64_t share_usage(const struct placement_store *stores, size_t store_count)
{
    uint64_t data_bytes = 0;
    uint64_t capacity_bytes = 0;
    for (size_t i = 0; i < store_count; i++) {
        data_bytes += stores[i].used_bytes;
        capacity_bytes += capacity_of(&stores[i]);
    }
    return fair_share_usage(data_bytes, capacity_bytes);
}

static struct target_candidate describe_store(const struct placement_store *store,
                                              const struct zones *zones, uint64_t share)
{
    uint64_t capacity = capacity_of(store);
    uint64_t move_limit = bytes_at_usage(USAGE_FULL - USAGE_GAP, capacity);
    struct target_candidate candidate = {
        .store = store->id,
        .replica_count = store->replica_count,
        .replica_bytes = store->used_bytes,
        .capacity_bytes = capacity,
        .share_bytes = bytes_at_usage(share, capacity),
        .move_space_bytes = move_limit - nk_min_u64(store->used_bytes, move_limit),
        .watermark_space_bytes = capacity - nk_min_u64(store->used_bytes, capacity),
    };
    for (size_t i = 0; store->zone != NULL && i < zones->count; i++) {
        candidate.zone_peers += strcmp(zones->names[i], store->zone) == 0;
    }
    return candidate;
}

/* Adds a replica on the best store that does not have one and has space for it. Returns false if
 * there is no such store. */
static bool add_best_store(struct placement_plan *plan, uint32_t shard, uint64_t size_bytes,
                           const struct placement_store *stores, size_t store_count, bool voter)
{
    struct zones zones = list_zones(plan, stores, store_count);
    uint64_t share = share_usage(stores, store_count);
    uint64_t best = 0;
    uint64_t best_rank = UINT64_MAX;
    for (size_t i = 0; i < store_count; i++) {
        struct target_candidate candidate = describe_store(&stores[i], &zones, share);
        uint64_t rank = target_rank(&candidate, shard, size_bytes, COPY_FOR_REPAIR);
        if (rank < best_rank && !stores[i].excluded && size_bytes <= stores[i].space_bytes &&
            placement_find(plan, stores[i].id) == NULL) {
            best = stores[i].id;
            best_rank = rank;
        }
    }
    if (best == 0) {
        return false;
    }
    plan->replicas[plan->count++] = (struct placement_replica){best, voter, false, false};
    return true;
}

static size_t target_count(uint32_t factor)
{
    return nk_min_size(factor, NK_REPLICAS_MAX);
}

struct placement_plan placement_initial(uint32_t shard, uint32_t factor, size_t first,
                                        struct placement_store *stores, size_t store_count)
{
    struct placement_plan plan = {.replicas = {{stores[first].id, true, true, false}}, .count = 1};
    while (plan.count < target_count(factor) &&
           add_best_store(&plan, shard, 0, stores, store_count, true)) {
    }
    if (plan.count == 2) {
        plan.replicas[1].voter = false;
    }
    for (size_t i = 0; i < store_count; i++) {
        stores[i].replica_count += placement_find(&plan, stores[i].id) != NULL;
    }
    plan.reason = "initial configuration";
    return plan;
}

struct placement_plan placement_grow(uint32_t shard, uint64_t size_bytes, uint32_t factor,
                                     const struct placement_store *stores, size_t store_count,
                                     const struct placement_replica *current, size_t current_count)
{
    NK_ASSERT(current_count <= PLACEMENT_REPLICAS_MAX);

    /* All replicas except lost learners, which can be dropped without affecting the quorum. */
    struct placement_plan all = {0};

    /* The replicas that are not lost. */
    struct placement_plan live = {0};
    size_t voters = 0;

    /* The number of learners that have caught up. */
    size_t ready = 0;
    for (size_t i = 0; i < current_count; i++) {
        if (current[i].voter || !current[i].lost) {
            all.replicas[all.count++] = current[i];
        }
        if (!current[i].lost) {
            live.replicas[live.count++] = current[i];
            voters += current[i].voter;
            ready += !current[i].voter && current[i].caught_up;
        }
    }
    if (all.count < current_count) {
        all.reason = "removing a learner that is lost or out of disk space";
        return all;
    }
    if (live.count < target_count(factor) && all.count < PLACEMENT_REPLICAS_MAX &&
        add_best_store(&all, shard, size_bytes, stores, store_count, false)) {
        all.reason = "adding a replica to reach cluster.replication_factor";
        return all;
    }
    if (live.count > target_count(factor) && voters < live.count) {
        /* Remove the most recently added learner. */
        size_t at = live.count - 1;
        while (live.replicas[at].voter) {
            at--;
        }
        live.replicas[at] = live.replicas[--live.count];
        live.reason = "removing a surplus learner";
        return live;
    }
    size_t lost = all.count - live.count;
    if (lost > 0 && live.count == voters && voters > lost) {
        live.reason =
            "removing a replica that is lost or out of disk space; no replacement is available";
        return live;
    }
    if (ready > 0 && voters + ready > 2) {
        for (size_t i = 0; i < live.count; i++) {
            live.replicas[i].voter |= live.replicas[i].caught_up;
        }
        live.reason = "promoting learners that have caught up";
    }
    return live;
}

struct placement_plan placement_move(uint64_t from, uint64_t to,
                                     const struct placement_replica *current, size_t current_count)
{
    NK_ASSERT(current_count <= PLACEMENT_REPLICAS_MAX);
    struct placement_plan next = {0};
    const struct placement_replica *leaving = NULL;
    const struct placement_replica *joining = NULL;
    for (size_t i = 0; i < current_count; i++) {
        next.replicas[next.count++] = current[i];
        leaving = current[i].store == from ? &current[i] : leaving;
        joining = current[i].store == to ? &current[i] : joining;
    }
    if (joining == NULL && leaving != NULL && next.count < PLACEMENT_REPLICAS_MAX) {
        next.count -= NK_BUG_INJECTED(move_removes_replica_first) && next.count > 2;
        next.replicas[next.count++] = (struct placement_replica){.store = to};
        next.leaving = from;
        next.reason = "adding a learner for a replica move";
    } else if (joining != NULL && leaving != NULL && joining->caught_up) {
        next.replicas[joining - current].voter |= leaving->voter;
        next.replicas[leaving - current] = next.replicas[--next.count];
        next.reason = "replacing the moved replica with its caught-up learner";
    }
    return next;
}

struct placement_plan placement_shrink(uint64_t from, uint32_t factor, uint64_t leader,
                                       const struct placement_plan *current)
{
    const struct placement_replica *leaving = placement_find(current, from);
    struct placement_plan next = {0};
    size_t voters = 0;
    size_t caught_up_voters = 0;
    size_t caught_up = 0;
    for (size_t i = 0; i < current->count; i++) {
        const struct placement_replica *replica = &current->replicas[i];
        if (replica != leaving) {
            next.replicas[next.count++] = *replica;
            voters += replica->voter;
            caught_up_voters += replica->voter && replica->caught_up;
            caught_up += replica->caught_up;
        }
    }
    if (leaving == NULL) {
        return next;
    }
    if (!leaving->voter) {
        next.reason = !leaving->caught_up || caught_up >= factor ? "canceling a copy" : NULL;
        return next;
    }
    size_t required = leaving->caught_up ? voters : voters / 2 + 1;
    if (voters >= factor && caught_up_voters >= required) {
        next.reason = "removing a surplus replica";
        if (next.count == 2 && voters == 2) {
            next.replicas[next.replicas[1].store == leader ? 0 : 1].voter = false;
        }
    }
    return next;
}

uint64_t placement_displaced(uint32_t shard, uint64_t to, const struct placement_replica *current,
                             size_t current_count)
{
    uint64_t least = 0;
    for (size_t i = 0; i < current_count; i++) {
        uint64_t store = current[i].store;
        if (store != to && current[i].voter &&
            (least == 0 || rendezvous_weight(shard, store) < rendezvous_weight(shard, least))) {
            least = store;
        }
    }
    return least;
}

static const struct placement_load *load_of(uint64_t store, const struct placement_load *loads,
                                            size_t count)
{
    for (size_t i = 0; i < count; i++) {
        if (loads[i].store == store) {
            return &loads[i];
        }
    }
    return NULL;
}

/* A transfer helps only if the leader counts differ by at least two. */
uint64_t placement_leader_target(uint64_t from, const struct placement_load *loads,
                                 size_t load_count, const struct placement_replica *replicas,
                                 size_t replica_count)
{
    const struct placement_load *own = load_of(from, loads, load_count);
    const struct placement_load *least = own;
    for (size_t i = 0; i < replica_count; i++) {
        const struct placement_load *load = load_of(replicas[i].store, loads, load_count);
        if (load != NULL && least != NULL && replicas[i].voter && replicas[i].caught_up &&
            load->leader_count < least->leader_count) {
            least = load;
        }
    }
    return own != NULL && own->leader_count > least->leader_count + 1 ? least->store : 0;
}
