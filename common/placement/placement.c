/* Each shard ranks the stores by a hash of the shard ID and the store ID. This is rendezvous
 * hashing (Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996). It spreads
 * replicas evenly, and adding a store does not change the relative order of the existing stores. */

#include "common/placement/placement.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/units.h"

static uint64_t rendezvous_weight(uint32_t shard, uint64_t store)
{
    uint8_t pair[12];
    nk_put_u32(pair, shard);
    nk_put_u64(pair + 4, store);
    return nk_xxh64(nk_bytes_of(pair, sizeof pair), 0);
}

static bool plan_has_store(const struct placement_plan *plan, uint64_t store)
{
    for (size_t i = 0; i < plan->count; i++) {
        if (plan->replicas[i].store == store) {
            return true;
        }
    }
    return false;
}

/* Adds a replica on the highest-ranked store that does not have one. Returns false if there is no
 * such store. */
static bool add_best_store(struct placement_plan *plan, uint32_t shard, const uint64_t *stores,
                           size_t store_count, bool voter)
{
    uint64_t best = 0;
    uint64_t best_weight = 0;
    for (size_t i = 0; i < store_count; i++) {
        uint64_t weight = rendezvous_weight(shard, stores[i]);
        if (!plan_has_store(plan, stores[i]) && (best == 0 || weight > best_weight)) {
            best = stores[i];
            best_weight = weight;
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
    return nk_min_size(factor, PLACEMENT_REPLICAS_MAX);
}

struct placement_plan placement_initial(uint32_t shard, uint32_t factor, uint64_t first,
                                        const uint64_t *stores, size_t store_count)
{
    struct placement_plan plan = {.replicas = {{first, true, true, false}}, .count = 1};
    while (plan.count < target_count(factor) &&
           add_best_store(&plan, shard, stores, store_count, true)) {
    }
    if (plan.count == 2) {
        plan.replicas[1].voter = false;
    }
    plan.reason = "initial configuration";
    return plan;
}

struct placement_plan placement_grow(uint32_t shard, uint32_t factor, const uint64_t *stores,
                                     size_t store_count, const struct placement_replica *current,
                                     size_t current_count)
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
        add_best_store(&all, shard, stores, store_count, false)) {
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
        next.replicas[next.count++] = (struct placement_replica){.store = to};
        next.reason = "adding a learner for a replica move";
    } else if (joining != NULL && leaving != NULL && joining->caught_up) {
        next.replicas[joining - current].voter |= leaving->voter;
        next.replicas[leaving - current] = next.replicas[--next.count];
        next.reason = "replacing the moved replica with its caught-up learner";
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
