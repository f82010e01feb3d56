#include "services/admin/recovery/shard_plan.h"

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "proto/binary.h"

/* Describes a surviving store. Member N has the replica ID N and is on store N. */
struct store {
    uint64_t number;

    /* The role of members 1, 2 and so on: 'v' for a voter, 'l' for a learner, 'o' or 'n' for an old
     * or new voter of a joint configuration, and '-' for none. NULL if the store has no replica. */
    const char *roles;
    uint64_t last_term;
    uint64_t last_index;

    /* A CORRUPT_LEADER can transfer its leadership only to member 3. */
    enum {
        INTACT,
        CORRUPT,
        CORRUPT_LEADER,
        DIVERGED,
        REBUILD_ORDERED,
        NEVER_CREATED,
        LAST_RESORT
    } state;
};

static void encode_roles(const char *roles, struct nk_buf *out)
{
    struct raft_configuration configuration = {0};
    for (size_t i = 0; roles[i] != '\0'; i++) {
        if (roles[i] != '-') {
            configuration.members[configuration.count++] = (struct raft_member){
                i + 1, i + 1, strchr("vo", roles[i]) != NULL ? RAFT_VOTER : RAFT_LEARNER,
                strchr("vn", roles[i]) != NULL ? RAFT_VOTER : RAFT_LEARNER};
        }
    }
    raft_configuration_encode(&configuration, out);
}

/* The list ends with store 0. The result's `best.replica` must not be dereferenced. */
static struct shard_plan plan_stores(const struct store *stores)
{
    static uint64_t successor = 3;
    struct shard_survivor survivors[8] = {0};
    Norikv__Internal__V1__RecoveryReplica replicas[NK_COUNT_OF(survivors)];
    struct nk_buf configurations[NK_COUNT_OF(survivors)] = {0};
    size_t count = 0;
    for (const struct store *store = stores; store->number != 0; store++, count++) {
        survivors[count] = (struct shard_survivor){
            store->number, store->state == NEVER_CREATED ? 0 : store->number, NULL,
            store->state == LAST_RESORT};
        if (store->roles != NULL) {
            encode_roles(store->roles, &configurations[count]);
            replicas[count] = (Norikv__Internal__V1__RecoveryReplica){
                .id = store->number,
                .last_term = store->last_term,
                .last_index = store->last_index,
                .configuration = nk_binary_of(nk_buf_bytes(&configurations[count])),
                .corrupt = store->state == CORRUPT || store->state == CORRUPT_LEADER,
                .awaits_successor = store->state == CORRUPT_LEADER,
                .successors = &successor,
                .n_successors = store->state == CORRUPT_LEADER,
                .diverged = store->state == DIVERGED,
                .rebuild_ordered = store->state == REBUILD_ORDERED,
                .may_vote = true,
                .may_campaign = strchr("von", store->roles[store->number - 1]) != NULL,
            };
            survivors[count].replica = &replicas[count];
        }
    }
    struct shard_plan plan = shard_plan_make(survivors, count);
    for (size_t i = 0; i < count; i++) {
        nk_buf_deinit(&configurations[i]);
    }
    return plan;
}

#define PLAN(...) plan_stores((const struct store[]){__VA_ARGS__, {0}})

static void expect_restart_on(struct shard_plan plan, uint64_t store, bool voter)
{
    cr_assert_eq(plan.verdict, SHARD_QUORUM_LOST);
    cr_assert_eq(plan.best.store, store);
    cr_assert_eq(plan.best_is_voter, voter);
}

Test(shard_plan, newest_log_wins_regardless_of_role_and_order)
{
    expect_restart_on(PLAN({1, "vvvvv", 2, 90, INTACT}, {2, "vvvvv", 3, 80, INTACT}), 2, true);
    expect_restart_on(PLAN({1, "vvvl", 2, 8, INTACT}, {4, "vvvl", 2, 9, INTACT}), 4, false);
    expect_restart_on(PLAN({2, "vvvvv", 2, 9, INTACT}, {1, "vvvvv", 2, 9, INTACT}), 1, true);
    expect_restart_on(PLAN({1, "vvvvv", 2, 9, INTACT}, {2, "vvvvv", 2, 9, INTACT}), 1, true);
}

Test(shard_plan, stale_replica_does_not_restart_a_group_that_has_moved)
{
    struct shard_plan plan =
        PLAN({1, "vvv", 1, 5, INTACT}, {4, "--vvv", 2, 20, INTACT}, {5, "--vvv", 2, 19, INTACT});
    cr_assert_eq(plan.verdict, SHARD_ELECTABLE);
}

Test(shard_plan, older_configuration_may_still_elect_a_leader)
{
    struct shard_plan plan =
        PLAN({1, "voonn", 1, 9, INTACT}, {2, "vvvll", 1, 8, INTACT}, {3, "vvvll", 1, 8, INTACT});
    cr_assert_eq(plan.verdict, SHARD_ELECTABLE);
    expect_restart_on(PLAN({1, "voonn", 1, 9, INTACT}, {2, "vvvll", 1, 8, INTACT}), 1, true);
}

Test(shard_plan, quorum_that_only_a_learner_knows_cannot_elect_a_leader)
{
    expect_restart_on(
        PLAN({3, "ovvnl", 1, 8, INTACT}, {4, "ovvnl", 1, 8, INTACT}, {5, "-vvvl", 1, 9, INTACT}), 5,
        false);
}

Test(shard_plan, deleted_replica_cannot_vote_but_uncreated_replica_can)
{
    expect_restart_on(PLAN({1, "vvv", 1, 5, INTACT}, {.number = 2}), 1, true);
    struct shard_plan plan = PLAN({1, "vvv", 1, 5, INTACT}, {.number = 2, .state = NEVER_CREATED});
    cr_assert_eq(plan.verdict, SHARD_ELECTABLE);
}

Test(shard_plan, empty_replica_is_not_a_copy_of_the_data)
{
    cr_assert_eq(PLAN({4, "vvvl", 0, 0, INTACT}).verdict, SHARD_DATA_LOST);
    cr_assert_eq(PLAN({.number = 4}).verdict, SHARD_DATA_LOST);
}

Test(shard_plan, corrupt_replica_votes_but_is_never_chosen)
{
    cr_assert_eq(PLAN({1, "vvv", 1, 9, CORRUPT}, {2, "vvv", 1, 8, INTACT}).verdict,
                 SHARD_ELECTABLE);
    cr_assert_eq(PLAN({1, "vvvl", 1, 9, CORRUPT}, {4, "vvvl", 0, 0, INTACT}).verdict,
                 SHARD_CORRUPT);
    expect_restart_on(PLAN({1, "vvvvv", 1, 9, CORRUPT}, {2, "vvvvv", 1, 8, INTACT}), 2, true);
}

Test(shard_plan, corrupt_leader_needs_an_intact_successor)
{
    const struct store leader = {1, "vvv", 2, 90, CORRUPT_LEADER};
    const struct store lagging = {2, "vvv", 1, 8, INTACT};
    cr_expect_eq(PLAN(leader, lagging).verdict, SHARD_CORRUPT);
    cr_expect_eq(PLAN(leader, lagging, {3, "vvv", 2, 90, CORRUPT}).verdict, SHARD_CORRUPT);
    cr_expect_eq(PLAN(leader, lagging, {3, "vvv", 2, 80, INTACT}).verdict, SHARD_ELECTABLE);
}

Test(shard_plan, fingerprint_reveals_a_replica_that_was_created_and_deleted)
{
    cr_assert_neq(PLAN({.number = 2, .state = NEVER_CREATED}).fingerprint,
                  PLAN({.number = 2}).fingerprint);
}

Test(shard_plan, replica_with_an_order_to_rebuild_it_is_the_last_resort)
{
    expect_restart_on(PLAN({1, "vvvvv", 2, 90, REBUILD_ORDERED}, {2, "vvvvv", 2, 80, INTACT}), 2,
                      true);
    expect_restart_on(PLAN({2, "vvvvv", 2, 80, INTACT}, {1, "vvvvv", 2, 90, REBUILD_ORDERED}), 2,
                      true);
    expect_restart_on(PLAN({1, "vvvvv", 2, 90, REBUILD_ORDERED}, {2, "vvvvv", 0, 0, INTACT}), 1,
                      true);
}

Test(shard_plan, survivors_of_an_unresolved_divergence_remain_as_learners)
{
    struct shard_plan plan = PLAN({1, "vvvvvvv", 2, 80, INTACT}, {2, "vvvvvvv", 2, 90, DIVERGED},
                                  {3, "vvvvvvv", 1, 70, INTACT});
    expect_restart_on(plan, 2, true);
    cr_assert_eq(plan.learner_count, 1);
    cr_expect_eq(plan.learners[0], 1);
    cr_expect_eq(PLAN({1, "vvvvv", 2, 80, INTACT}, {2, "vvvvv", 2, 90, INTACT}).learner_count, 0);
}

Test(shard_plan, last_resort_is_chosen_only_for_a_newer_log)
{
    for (uint64_t index = 5; index <= 6; index++) {
        const struct store stores[] = {
            {1, "l--vv", 1, index, LAST_RESORT}, {2, "-v-vv", 1, 5, INTACT}, {0}};
        cr_expect_eq(plan_stores(stores).best.store, index == 5 ? 2 : 1);
    }
}
