#include "common/base/prng.h"
#include "common/placement/placement.h"

#include <criterion/criterion.h>

TestSuite(placement, .timeout = 10);

#define SHARDS 1024

/* Criterion runs each test in its own process, so the replica counts always start at 0. */
static struct placement_store five[] = {{.id = 11}, {.id = 22}, {.id = 33}, {.id = 44}, {.id = 55}};

static size_t voters_in(const struct placement_plan *plan)
{
    size_t count = 0;
    for (size_t i = 0; i < plan->count; i++) {
        count += plan->replicas[i].voter;
    }
    return count;
}

Test(placement, initial_replica_count_is_limited_by_stores_and_factor)
{
    static const struct {
        uint32_t factor;
        size_t stores;
        size_t replicas;
        size_t voters;
    } cases[] = {{3, 1, 1, 1}, {3, 2, 2, 1}, {3, 3, 3, 3},
                 {3, 5, 3, 3}, {1, 5, 1, 1}, {5, 5, 5, 5}};
    for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
        struct placement_plan plan =
            placement_initial(7, cases[i].factor, 0, five, cases[i].stores);
        cr_expect_eq(plan.count, cases[i].replicas, "case %zu", i);
        cr_expect_eq(voters_in(&plan), cases[i].voters, "case %zu", i);
        cr_expect_eq(plan.replicas[0].store, 11, "case %zu", i);
        cr_expect(plan.replicas[0].voter, "case %zu", i);
    }
}

Test(placement, spreads_replicas_over_stores)
{
    size_t held[5] = {0};
    for (uint32_t shard = 0; shard < SHARDS; shard++) {
        struct placement_plan plan = placement_initial(shard, 3, shard % 5, five, 5);
        for (size_t i = 0; i < plan.count; i++) {
            held[plan.replicas[i].store / 11 - 1]++;
        }
    }

    /* The expected number of replicas per store is 614. */
    for (size_t i = 0; i < 5; i++) {
        cr_expect(held[i] >= 613 && held[i] <= 616, "store %zu has %zu replicas", i, held[i]);
    }
}

Test(placement, initial_replicas_cover_all_zones)
{
    five[0].zone = five[1].zone = five[2].zone = "a";
    five[3].zone = "b";
    for (uint32_t shard = 0; shard < SHARDS; shard++) {
        struct placement_plan plan = placement_initial(shard, 3, shard % 5, five, 5);
        cr_assert(placement_find(&plan, 44) != NULL && placement_find(&plan, 55) != NULL);
    }
}

Test(placement, repair_prefers_the_zone_of_the_lost_replica_to_an_emptier_store)
{
    const struct placement_store stores[] = {{11, "a", 9, false, 0, 0, 0},
                                             {22, "b", 9, true, 0, 0, 0},
                                             {33, "c", 9, true, 0, 0, 0},
                                             {44, "b", 0, false, 0, 0, 0},
                                             {55, "c", 9, false, 0, 0, 0}};
    const struct placement_replica group[] = {
        {11, true, true, false}, {22, true, true, false}, {33, true, true, true}};
    cr_expect_eq(placement_grow(7, 0, 3, stores, 5, group, 3).replicas[3].store, 55);
    cr_expect_eq(placement_grow(7, 0, 3, stores, 4, group, 3).replicas[3].store, 44,
                 "a repair takes precedence over the zone spread");
}

/* Applies plans until no change is needed, and returns the number of steps. */
static size_t grow(struct placement_plan *group, uint32_t factor, size_t stores)
{
    for (size_t steps = 0;; steps++) {
        struct placement_plan next =
            placement_grow(7, 0, factor, five, stores, group->replicas, group->count);
        if (next.reason == NULL) {
            return steps;
        }
        cr_assert_lt(steps, 10);
        *group = next;
        for (size_t i = 0; i < group->count; i++) {
            group->replicas[i].caught_up = true;
        }
    }
}

Test(placement, group_grows_without_having_two_voters)
{
    struct placement_plan group = placement_initial(7, 3, 0, five, 1);
    cr_expect_eq(grow(&group, 3, 1), 0);
    cr_expect_eq(grow(&group, 3, 2), 1, "a learner");
    cr_expect_eq(voters_in(&group), 1);
    cr_expect_eq(grow(&group, 3, 3), 2, "expected one addition and one promotion step");
    cr_expect_eq(group.count, 3);
    cr_expect_eq(voters_in(&group), 3);
    cr_expect_eq(grow(&group, 3, 5), 0);
    cr_expect_eq(grow(&group, 5, 5), 3);
    cr_expect_eq(voters_in(&group), 5);
}

Test(placement, does_not_promote_lagging_learner)
{
    const struct placement_replica now[] = {
        {11, true, true, false}, {22, false, true, false}, {33, false, false, false}};
    cr_expect_null(placement_grow(7, 0, 3, five, 3, now, 3).reason);
    const struct placement_replica more[] = {{11, true, true, false},
                                             {22, true, true, false},
                                             {33, false, false, false},
                                             {44, false, true, false}};
    struct placement_plan plan = placement_grow(7, 0, 4, five, 4, more, 4);
    cr_expect_not(plan.replicas[2].voter);
    cr_expect(plan.replicas[3].voter, "a lagging learner must not delay the promotion of another");
}

Test(placement, replaces_lost_replica)
{
    struct placement_plan group = {
        .replicas = {{11, true, true, false}, {22, true, true, false}, {33, true, true, true}},
        .count = 3};
    struct placement_plan smaller = group;
    cr_expect_eq(grow(&smaller, 3, 2), 1, "no replacement store is available");
    cr_expect_eq(smaller.count, 2);
    cr_expect_eq(voters_in(&smaller), 2, "both survivors must remain voters");
    cr_expect_eq(grow(&smaller, 3, 3), 2, "a new store must restore the third replica");
    cr_expect_eq(voters_in(&smaller), 3);
    const struct placement_store stores[] = {{.id = 11}, {.id = 22}, {.id = 44}};
    struct placement_plan plan = placement_grow(7, 0, 3, stores, 3, group.replicas, 3);
    cr_assert_eq(plan.count, 4);
    cr_expect_eq(plan.replicas[3].store, 44);
    cr_expect_not(plan.replicas[3].voter);
    cr_expect_null(placement_grow(7, 0, 3, stores, 3, plan.replicas, 4).reason, "44 is behind");
    plan.replicas[3].caught_up = true;
    plan = placement_grow(7, 0, 3, stores, 3, plan.replicas, 4);
    cr_assert_eq(plan.count, 3);
    cr_expect_eq(plan.replicas[2].store, 44);
    cr_expect_eq(voters_in(&plan), 3);
}

Test(placement, removes_lost_learner_immediately)
{
    const struct placement_replica now[] = {{11, true, true, false}, {22, false, false, true}};
    struct placement_plan plan = placement_grow(7, 0, 3, five, 1, now, 2);
    cr_expect_eq(plan.count, 1);
    cr_expect_not_null(plan.reason);
}

Test(placement, transfers_leadership_to_least_loaded_voter)
{
    const struct placement_replica replicas[] = {{11, true, true, false},
                                                 {22, true, true, false},
                                                 {33, false, true, false},
                                                 {44, true, true, false},
                                                 {55, true, false, false}};
    const struct placement_load loads[] = {{11, 5}, {22, 4}, {33, 0}, {55, 0}};
    cr_expect_eq(placement_leader_target(11, loads, 4, replicas, 5), 0,
                 "a difference of one is balanced");
    const struct placement_load uneven[] = {{11, 6}, {22, 4}, {33, 0}, {55, 0}};
    cr_expect_eq(placement_leader_target(11, uneven, 4, replicas, 5), 22,
                 "33 is a learner, 44 is down and 55 is lagging");
    cr_expect_eq(placement_leader_target(66, uneven, 4, replicas, 5), 0);
}

/* Applies the steps of a move until it is complete, and returns their number. */
static size_t move(struct placement_plan *group, uint64_t from, uint64_t to)
{
    for (size_t steps = 0;; steps++) {
        struct placement_plan next = placement_move(from, to, group->replicas, group->count);
        if (next.reason == NULL) {
            return steps;
        }
        cr_assert_lt(steps, 10);
        cr_expect_geq(voters_in(&next), voters_in(group));
        *group = next;
        cr_expect_null(placement_move(from, to, next.replicas, next.count).reason,
                       "the move must wait for the learner to catch up");
        for (size_t i = 0; i < group->count; i++) {
            group->replicas[i].caught_up = true;
        }
    }
}

Test(placement, move_replaces_a_voter)
{
    struct placement_plan group = placement_initial(7, 3, 0, five, 3);
    cr_expect_eq(placement_displaced(7, 55, group.replicas, group.count),
                 placement_displaced(7, 44, group.replicas, group.count));
    cr_expect_eq(move(&group, 22, 55), 2, "expected one addition and one replacement step");
    cr_expect_eq(group.count, 3);
    cr_expect_eq(voters_in(&group), 3);
    for (size_t i = 0; i < group.count; i++) {
        cr_expect_neq(group.replicas[i].store, 22);
    }
    cr_expect_eq(move(&group, 22, 44), 0, "store 22 has no replica");
    struct placement_plan two = placement_initial(7, 3, 0, five, 2);
    (void)move(&two, 11, 44);
    cr_expect_eq(two.count, 2);
    cr_expect_eq(voters_in(&two), 1, "the replica on 22 must remain a learner");
}

Test(placement, removes_learner_of_abandoned_move)
{
    struct placement_plan group = placement_initial(7, 3, 0, five, 3);
    struct placement_plan more = placement_move(22, 55, group.replicas, group.count);
    more.replicas[3].caught_up = true;
    struct placement_plan plan = placement_grow(7, 0, 3, five, 5, more.replicas, more.count);
    cr_assert_eq(plan.count, 3);
    cr_expect_eq(voters_in(&plan), 3);
}

Test(placement, group_of_seven_can_move_a_replica)
{
    struct placement_plan group = {.count = 7};
    for (size_t i = 0; i < group.count; i++) {
        group.replicas[i] = (struct placement_replica){i + 1, true, true, false};
    }
    group = placement_move(1, 8, group.replicas, group.count);
    cr_assert_eq(group.count, 8);
    group.replicas[7].caught_up = true;
    group = placement_move(1, 8, group.replicas, group.count);
    cr_expect_eq(voters_in(&group), 7);
    cr_expect_null(placement_find(&group, 1));
}

Test(placement, shrink_removes_only_a_surplus_replica)
{
    struct placement_plan group = {.replicas = {{11, true, true, false},
                                                {22, true, true, false},
                                                {33, true, true, false},
                                                {44, false, false, false}},
                                   .count = 4};
    cr_expect_null(placement_shrink(33, 3, 11, &group).reason, "a learner is not a replacement");
    cr_expect_null(placement_shrink(55, 1, 11, &group).reason);
    cr_expect_not_null(placement_shrink(44, 3, 11, &group).reason);
    group.replicas[3].voter = true;
    cr_expect_null(placement_shrink(33, 3, 11, &group).reason, "another voter is unavailable");
    cr_expect_not_null(placement_shrink(44, 3, 11, &group).reason);
}

Test(placement, shrink_to_two_replicas_leaves_the_vote_with_the_leader)
{
    const struct placement_plan group = {
        .replicas = {{11, true, true, false}, {22, true, true, false}, {33, true, true, false}},
        .count = 3};
    for (uint64_t leader = 11; leader <= 22; leader += 11) {
        struct placement_plan pair = placement_shrink(33, 2, leader, &group);
        cr_expect_eq(voters_in(&pair), 1);
        cr_expect(placement_find(&pair, leader)->voter);
        cr_expect_null(placement_shrink(33 - leader, 2, leader, &pair).reason);
    }
}

/* Shard 0 lacks one of its five replicas. The nodes differ in their zones, capacities and
 * replicas. */
Test(placement, leaders_choose_the_repair_target_that_the_planner_names)
{
    enum { NODE_COUNT = 7, SHARD_COUNT = 9 };
    static const char *const zones[] = {"a", "b", "c"};
    for (uint64_t seed = 0; seed < 500; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct planner_node nodes[NODE_COUNT];
        struct placement_store stores[NODE_COUNT];
        for (size_t i = 0; i < NODE_COUNT; i++) {
            nodes[i] = (struct planner_node){
                .store = 11 * (i + 1),
                .zone = zones[nk_prng_below(&prng, 3)],
                .capacity_bytes = nk_prng_between(&prng, 2, 12) * NK_GIB,
                .repair_limit_bytes = 20 * NK_GIB,
            };
            stores[i] = (struct placement_store){.id = nodes[i].store,
                                                 .zone = nodes[i].zone,
                                                 .capacity_bytes = nodes[i].capacity_bytes,
                                                 .space_bytes = 10 * NK_GIB};
        }
        struct planner_shard shards[SHARD_COUNT] = {0};
        for (size_t id = 0; id < SHARD_COUNT; id++) {
            struct planner_shard *shard = &shards[id];
            bool is_system = id + 1 == SHARD_COUNT;
            shard->size_bytes = is_system ? 0 : id == 0 ? NK_MIB : NK_GIB;
            shard->leader = (uint16_t)nk_prng_below(&prng, NODE_COUNT);
            size_t count = is_system ? planner_system_replicas(nodes, NODE_COUNT) : id == 0 ? 4 : 5;
            for (; shard->replica_count < count; shard->replica_count++) {
                uint16_t node = (uint16_t)((shard->leader + shard->replica_count) % NODE_COUNT);
                shard->replicas[shard->replica_count] =
                    (struct planner_replica){.node = node, .voter = true};
                stores[node].replica_count++;
                stores[node].used_bytes = nodes[node].used_bytes += shard->size_bytes;
            }
        }
        struct placement_replica members[4];
        for (size_t i = 0; i < NK_COUNT_OF(members); i++) {
            members[i] = (struct placement_replica){nodes[shards[0].replicas[i].node].store, true,
                                                    true, false};
        }
        const struct planner_cluster cluster = {
            .settings = {.replication_factor = 5, .dead_after_ms = 1, .max_concurrent_copies = 1},
            .nodes = nodes,
            .node_count = NODE_COUNT,
            .shards = shards,
            .shard_count = SHARD_COUNT,
        };
        struct planner_plan plan;
        planner_plan(&cluster, &plan);
        cr_assert(plan.step_count > 0 && plan.steps[0].shard == 0);
        struct placement_plan next =
            placement_grow(0, NK_MIB, 5, stores, NODE_COUNT, members, NK_COUNT_OF(members));
        cr_expect_eq(next.replicas[4].store, nodes[plan.steps[0].to].store, "seed %d", (int)seed);
        planner_plan_deinit(&plan);
    }
}
