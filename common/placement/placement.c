/* Each shard prefers the stores in an order of its own: by a hash of shard and store (rendezvous
 * hashing; Thaler and Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996).  So the
 * replicas of all shards spread over the stores, and a store that joins changes the order of the
 * others nowhere. */

#include "common/placement/placement.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/hash.h"
#include "common/base/units.h"

static uint64_t weight_of(uint32_t shard, uint64_t store)
{
    uint8_t pair[12];
    nk_put_u32(pair, shard);
    nk_put_u64(pair + 4, store);
    return nk_xxh64(nk_bytes_of(pair, sizeof pair), 0);
}

static bool holds(const struct placement_plan *plan, uint64_t store)
{
    for (size_t i = 0; i < plan->count; i++) {
        if (plan->replicas[i].store == store) {
            return true;
        }
    }
    return false;
}

/* Adds the store that the shard likes best of those that have no replica; false: there is none. */
static bool add_next(struct placement_plan *plan, uint32_t shard, const uint64_t *stores,
                     size_t store_count, bool voter)
{
    uint64_t best = 0;
    uint64_t best_weight = 0;
    for (size_t i = 0; i < store_count; i++) {
        uint64_t weight = weight_of(shard, stores[i]);
        if (!holds(plan, stores[i]) && (best == 0 || weight > best_weight)) {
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

static size_t wanted_count(uint32_t factor)
{
    return nk_min_size(factor, PLACEMENT_REPLICAS_MAX);
}

struct placement_plan placement_begin(uint32_t shard, uint32_t factor, uint64_t first,
                                      const uint64_t *stores, size_t store_count)
{
    struct placement_plan plan = {.replicas = {{first, true, true, false}}, .count = 1};
    while (plan.count < wanted_count(factor) && add_next(&plan, shard, stores, store_count, true)) {
    }
    if (plan.count == 2) {
        plan.replicas[1].voter = false;
    }
    plan.reason = "the group is created";
    return plan;
}

struct placement_plan placement_grow(uint32_t shard, uint32_t factor, const uint64_t *stores,
                                     size_t store_count, const struct placement_replica *now,
                                     size_t now_count)
{
    NK_ASSERT(now_count <= PLACEMENT_REPLICAS_MAX);
    struct placement_plan all = {0};  /* but lost learners, which nothing waits for */
    struct placement_plan live = {0}; /* without any that is lost */
    size_t voters = 0;
    size_t ready = 0; /* learners that have caught up */
    for (size_t i = 0; i < now_count; i++) {
        if (now[i].voter || !now[i].lost) {
            all.replicas[all.count++] = now[i];
        }
        if (!now[i].lost) {
            live.replicas[live.count++] = now[i];
            voters += now[i].voter;
            ready += !now[i].voter && now[i].caught_up;
        }
    }
    if (all.count < now_count) {
        all.reason = "a copy goes that is lost or has no room";
        return all;
    }
    if (live.count < wanted_count(factor) && all.count < PLACEMENT_REPLICAS_MAX &&
        add_next(&all, shard, stores, store_count, false)) {
        all.reason = "a new replica: fewer than cluster.replication_factor";
        return all;
    }
    if (live.count > wanted_count(factor) && voters < live.count) {
        size_t at = live.count - 1; /* the newest */
        while (live.replicas[at].voter) {
            at--;
        }
        live.replicas[at] = live.replicas[--live.count];
        live.reason = "a copy that is not needed: there are enough replicas";
        return live;
    }
    size_t lost = all.count - live.count;
    if (lost > 0 && live.count == voters && voters > lost) {
        live.reason = "a replica goes that is lost or has no room; no other node can replace it";
        return live;
    }
    if (ready > 0 && voters + ready > 2) {
        for (size_t i = 0; i < live.count; i++) {
            live.replicas[i].voter |= live.replicas[i].caught_up;
        }
        live.reason = "the new replicas have caught up and get a vote";
    }
    return live;
}

struct placement_plan placement_move(uint64_t from, uint64_t to,
                                     const struct placement_replica *now, size_t now_count)
{
    NK_ASSERT(now_count <= PLACEMENT_REPLICAS_MAX);
    struct placement_plan next = {0};
    const struct placement_replica *leaving = NULL;
    const struct placement_replica *coming = NULL;
    for (size_t i = 0; i < now_count; i++) {
        next.replicas[next.count++] = now[i];
        leaving = now[i].store == from ? &now[i] : leaving;
        coming = now[i].store == to ? &now[i] : coming;
    }
    if (coming == NULL && leaving != NULL && next.count < PLACEMENT_REPLICAS_MAX) {
        next.replicas[next.count++] = (struct placement_replica){.store = to};
        next.reason = "a new replica: one moves";
    } else if (coming != NULL && leaving != NULL && coming->caught_up) {
        next.replicas[coming - now].voter |= leaving->voter;
        next.replicas[leaving - now] = next.replicas[--next.count];
        next.reason = "the new replica has caught up and takes the place of another one";
    }
    return next;
}

uint64_t placement_displaced(uint32_t shard, uint64_t to, const struct placement_replica *now,
                             size_t now_count)
{
    uint64_t least = 0;
    for (size_t i = 0; i < now_count; i++) {
        uint64_t store = now[i].store;
        if (store != to && now[i].voter &&
            (least == 0 || weight_of(shard, store) < weight_of(shard, least))) {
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

/* A difference of one is none that a change could make smaller. */
uint64_t placement_hand_over(uint64_t from, const struct placement_load *loads, size_t load_count,
                             const struct placement_replica *replicas, size_t replica_count)
{
    const struct placement_load *own = load_of(from, loads, load_count);
    const struct placement_load *least = own;
    for (size_t i = 0; i < replica_count; i++) {
        const struct placement_load *load = load_of(replicas[i].store, loads, load_count);
        if (load != NULL && least != NULL && replicas[i].voter && replicas[i].caught_up &&
            load->leads < least->leads) {
            least = load;
        }
    }
    return own != NULL && own->leads > least->leads + 1 ? least->store : 0;
}
