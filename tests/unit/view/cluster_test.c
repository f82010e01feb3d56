/* Tests how the cluster state applies, orders and rejects updates. */

#include <criterion/criterion.h>
#include <signal.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "update_builder.h"

TestSuite(cluster_state, .timeout = 10);

/* Creates a cluster with two shardhosts, a gateway and shards 2 and 5, at publisher 50, sequence 10
 * and epoch 100. */
static struct nk_cluster *sample_cluster(void)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    struct update_builder *builder = update_builder_new(50, 10, 100, true);
    update_builder_member(builder, "n2", "shardhost")->total_shards = 16;
    (void)update_builder_member(builder, "n1", "shardhost");
    (void)update_builder_member(builder, "n1", "gateway");
    (void)update_builder_shard(builder, 5, 3, "n2");
    (void)update_builder_shard(builder, 2, 7, "n1");
    cr_assert_eq(update_builder_apply(builder, cluster), NK_OK);
    return cluster;
}

Test(cluster_state, starts_empty)
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    cr_expect_eq(nk_cluster_publisher(cluster), 0);
    cr_expect_eq(nk_cluster_epoch(cluster), 0);
    cr_expect_eq(nk_cluster_member_count(cluster), 0);
    cr_expect_eq(nk_cluster_shard_count(cluster), 0);
    cr_expect_null(nk_cluster_member(cluster, "n1", "shardhost"));
    cr_expect_null(nk_cluster_shard(cluster, 0));
    cr_expect_null(nk_cluster_shard(cluster, UINT32_MAX));
    cr_expect_eq(nk_cluster_total_shards(cluster), 0);
    nk_cluster_free(&cluster);
    cr_expect_null(cluster);
    nk_cluster_free(&cluster);
    nk_cluster_free(NULL);
}

Test(cluster_state, active_admin_is_the_first_of_the_most_stable_processes)
{
    static const char *const node_ids[] = {"n1", "n2", "n3", "n4"};
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    struct update_builder *builder = update_builder_new(50, 10, 100, true);
    for (size_t i = 0; i < NK_COUNT_OF(node_ids); i++) {
        update_builder_member(builder, node_ids[i], "admin")->bus_address = (char *)"ipc://admin";
    }
    builder->members[0].instability = 2;
    builder->members[1].state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_FAILED;
    builder->members[2].instability = builder->members[3].instability = 1;
    cr_assert_eq(update_builder_apply(builder, cluster), NK_OK);
    cr_expect_str_eq(nk_cluster_active_admin(cluster)->node_id, "n3");
    nk_cluster_free(&cluster);
}

Test(cluster_state, members_are_sorted_by_node_and_role_and_shards_by_number)
{
    struct nk_cluster *cluster = sample_cluster();
    static const char *const members[][2] = {
        {"n1", "gateway"}, {"n1", "shardhost"}, {"n2", "shardhost"}};
    cr_assert_eq(nk_cluster_member_count(cluster), NK_COUNT_OF(members));
    for (size_t i = 0; i < NK_COUNT_OF(members); i++) {
        const struct nk_cluster_member *member = nk_cluster_member_at(cluster, i);
        cr_expect_str_eq(member->node_id, members[i][0], "case %zu", i);
        cr_expect_str_eq(member->role, members[i][1], "case %zu", i);
        cr_expect_eq(nk_cluster_member(cluster, members[i][0], members[i][1]), member, "case %zu",
                     i);
    }
    cr_assert_eq(nk_cluster_shard_count(cluster), 2);
    cr_expect_eq(nk_cluster_shard_at(cluster, 0)->shard, 2);
    cr_expect_eq(nk_cluster_shard_at(cluster, 1)->shard, 5);
    cr_expect_eq(nk_cluster_shard(cluster, 5), nk_cluster_shard_at(cluster, 1));
    cr_expect_null(nk_cluster_shard(cluster, 3));
    nk_cluster_free(&cluster);
}

Test(cluster_state, snapshot_replaces_the_whole_state)
{
    struct nk_cluster *cluster = sample_cluster();
    struct update_builder *builder = update_builder_new(50, 11, 101, true);
    (void)update_builder_member(builder, "n3", "admin");
    (void)update_builder_shard(builder, 6, 1, "n3");
    cr_assert_eq(update_builder_apply(builder, cluster), NK_OK);
    cr_expect_eq(nk_cluster_member_count(cluster), 1);
    cr_expect_not_null(nk_cluster_member(cluster, "n3", "admin"));
    cr_expect_eq(nk_cluster_shard_count(cluster), 1);
    cr_expect_null(nk_cluster_shard(cluster, 5));
    cr_expect_eq(nk_cluster_shard(cluster, 6)->term, 1);
    nk_cluster_free(&cluster);
}

Test(cluster_state, delta_leaves_other_entries_unchanged)
{
    struct nk_cluster *cluster = sample_cluster();
    struct update_builder *builder = update_builder_new(50, 11, 101, false);
    update_builder_remove(builder, "n1", "gateway");

    /* Removing an unknown member has no effect. */
    update_builder_remove(builder, "n9", "gateway");
    update_builder_member(builder, "n2", "shardhost")->incarnation = 8;
    (void)update_builder_member(builder, "n3", "shardhost");
    (void)update_builder_shard(builder, 5, 4, "n1");
    (void)update_builder_shard(builder, 3, 1, "n3");
    cr_assert_eq(update_builder_apply(builder, cluster), NK_OK);
    cr_expect_eq(nk_cluster_member_count(cluster), 3);
    cr_expect_null(nk_cluster_member(cluster, "n1", "gateway"));
    cr_expect_eq(nk_cluster_member(cluster, "n2", "shardhost")->incarnation, 8);
    cr_expect_not_null(nk_cluster_member(cluster, "n3", "shardhost"));
    cr_expect_eq(nk_cluster_shard_count(cluster), 3);
    cr_expect_str_eq(nk_cluster_shard(cluster, 5)->leader_node, "n1");
    cr_expect_eq(nk_cluster_shard(cluster, 2)->term, 7);
    cr_expect_eq(nk_cluster_sequence(cluster), 11);
    cr_expect_eq(nk_cluster_epoch(cluster), 101);
    nk_cluster_free(&cluster);
}

Test(cluster_state, applies_updates_in_order)
{
    static const struct {
        uint64_t publisher;
        uint64_t sequence;
        uint64_t epoch;
        bool snapshot;
        enum nk_err err;
    } cases[] = {
        {50, 11, 101, false, NK_OK},
        {50, 11, 900, false, NK_OK},
        /* A delta must increase the epoch. */
        {50, 11, 100, false, NK_INVALID},
        {50, 11, 99, false, NK_INVALID},
        /* A sequence number was skipped. */
        {50, 12, 102, false, NK_NOT_FOUND},
        /* The delta was already applied. */
        {50, 10, 101, false, NK_CONFLICT},
        {50, 9, 101, false, NK_CONFLICT},
        /* The delta comes from another publisher. */
        {51, 11, 101, false, NK_NOT_FOUND},
        /* A repeated snapshot is accepted. */
        {50, 10, 100, true, NK_OK},
        {50, 13, 103, true, NK_OK},
        {50, 9, 99, true, NK_CONFLICT},
        {50, 11, 99, true, NK_INVALID},
        {51, 1, 101, true, NK_OK},
        /* An update from a new publisher must have a higher epoch than the local state. */
        {51, 1, 100, true, NK_CONFLICT},
        {49, 99, 99, true, NK_CONFLICT},
        {0, 11, 101, true, NK_INVALID},
        {50, 0, 101, true, NK_INVALID},
        {50, 11, 0, false, NK_INVALID},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = sample_cluster();
        struct update_builder *builder = update_builder_new(cases[i].publisher, cases[i].sequence,
                                                            cases[i].epoch, cases[i].snapshot);
        (void)update_builder_member(builder, "new", "admin");
        cr_expect_eq(update_builder_apply(builder, cluster), cases[i].err, "case %zu", i);
        bool applied = cases[i].err == NK_OK;
        cr_expect_eq(nk_cluster_member(cluster, "new", "admin") != NULL, applied, "case %zu", i);
        cr_expect_eq(nk_cluster_epoch(cluster), applied ? cases[i].epoch : 100, "case %zu", i);
        cr_expect_eq(nk_cluster_publisher(cluster), applied ? cases[i].publisher : 50, "case %zu",
                     i);
        nk_cluster_free(&cluster);
    }
}

Test(cluster_state, rejects_an_update_with_any_invalid_entry)
{
    for (size_t i = 0; i < 4; i++) {
        struct nk_cluster *cluster = sample_cluster();
        struct update_builder *builder = update_builder_new(50, 11, 101, i % 2 == 0);
        (void)update_builder_member(builder, "new", "admin");
        (void)update_builder_shard(builder, 2, 9, "n2");
        if (i < 2) {
            update_builder_member(builder, "new2", "admin")->incarnation = 0;
        } else {
            update_builder_shard(builder, 3, 9, "n2")->shard = NK_SHARDS_MAX;
        }
        cr_expect_eq(update_builder_apply(builder, cluster), NK_INVALID, "case %zu", i);
        cr_expect_null(nk_cluster_member(cluster, "new", "admin"), "case %zu", i);
        cr_expect_eq(nk_cluster_shard(cluster, 2)->term, 7, "case %zu", i);
        cr_expect_eq(nk_cluster_sequence(cluster), 10, "case %zu", i);
        nk_cluster_free(&cluster);
    }
}

/* Creates a cluster with the maximum number of members, named "m0", "m1" and so on. */
static struct nk_cluster *full_cluster(char names[][8])
{
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    struct update_builder *builder = update_builder_new(50, 10, 100, true);
    for (size_t i = 0; i < NK_MEMBERS_MAX; i++) {
        (void)snprintf(names[i], sizeof names[i], "m%zu", i);
        (void)update_builder_member(builder, names[i], "admin");
    }
    cr_assert_eq(update_builder_apply(builder, cluster), NK_OK);
    return cluster;
}

/* A member that is removed twice, or removed and added again, must not be counted as freeing extra
 * capacity. */
Test(cluster_state, delta_cannot_exceed_the_member_limit)
{
    static const struct {
        const char *removed[2];
        const char *put[3];
        enum nk_err err;
    } cases[] = {
        {{NULL}, {"new"}, NK_INVALID},
        {{NULL}, {"m0"}, NK_OK},
        {{"m0"}, {"new"}, NK_OK},
        {{"m0"}, {"new", "new2"}, NK_INVALID},
        {{"m0", "m1"}, {"new", "new2"}, NK_OK},
        {{"m0", "m0"}, {"new", "new2"}, NK_INVALID},
        {{"m0"}, {"m0", "new"}, NK_INVALID},
        {{"m0", "absent"}, {"new", "new2"}, NK_INVALID},
    };
    static char names[NK_MEMBERS_MAX][8];
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster = full_cluster(names);
        struct update_builder *builder = update_builder_new(50, 11, 101, false);
        for (size_t j = 0; j < 2 && cases[i].removed[j] != NULL; j++) {
            update_builder_remove(builder, cases[i].removed[j], "admin");
        }
        for (size_t j = 0; j < 3 && cases[i].put[j] != NULL; j++) {
            (void)update_builder_member(builder, cases[i].put[j], "admin");
        }
        cr_expect_eq(update_builder_apply(builder, cluster), cases[i].err, "case %zu", i);
        cr_expect_leq(nk_cluster_member_count(cluster), NK_MEMBERS_MAX, "case %zu", i);
        nk_cluster_free(&cluster);
    }
}

Test(cluster_state, snapshot_cannot_exceed_the_member_limit)
{
    struct nk_cluster *cluster = sample_cluster();
    struct update_builder *builder = update_builder_new(50, 11, 101, true);
    static char names[NK_MEMBERS_MAX + 1][8];
    for (size_t i = 0; i < NK_COUNT_OF(names); i++) {
        (void)snprintf(names[i], sizeof names[i], "m%zu", i);
        (void)update_builder_member(builder, names[i], "admin");
    }
    cr_expect_eq(update_builder_apply(builder, cluster), NK_INVALID);
    cr_expect_eq(nk_cluster_member_count(cluster), 3);
    nk_cluster_free(&cluster);
}

Test(cluster_state, put_cannot_exceed_the_member_limit)
{
    static char names[NK_MEMBERS_MAX][8];
    struct nk_cluster *cluster = full_cluster(names);
    struct nk_cluster_member member = *nk_cluster_member(cluster, "m7", "admin");
    member.incarnation = 9;
    cr_expect_eq(nk_cluster_put_member(cluster, &member), NK_OK);
    cr_expect_eq(nk_cluster_member(cluster, "m7", "admin")->incarnation, 9);
    memcpy(member.node_id, "new", sizeof "new");
    cr_expect_eq(nk_cluster_put_member(cluster, &member), NK_BUSY);
    nk_cluster_remove_member(cluster, "m7", "admin");
    cr_expect_eq(nk_cluster_put_member(cluster, &member), NK_OK);
    nk_cluster_free(&cluster);
}

Test(cluster_state, total_shards_comes_from_a_live_joined_shardhost)
{
    static const struct {
        enum nk_member_state state;
        const char *role;
        uint32_t total_shards;
        uint8_t cluster;
        uint32_t known;
    } cases[] = {
        {NK_MEMBER_ALIVE, "shardhost", 64, 7, 64}, {NK_MEMBER_ALIVE, "shardhost", 0, 7, 0},
        {NK_MEMBER_ALIVE, "shardhost", 64, 0, 0},  {NK_MEMBER_SUSPECT, "shardhost", 64, 7, 0},
        {NK_MEMBER_FAILED, "shardhost", 64, 7, 0}, {NK_MEMBER_ALIVE, "gateway", 64, 7, 0},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct nk_cluster *cluster;
        nk_cluster_new(&cluster);
        struct nk_cluster_member member = {.node_id = "n1", .incarnation = 1};
        memcpy(member.role, cases[i].role, strlen(cases[i].role));
        member.state = cases[i].state;
        member.total_shards = cases[i].total_shards;
        member.cluster_id[15] = cases[i].cluster;
        cr_assert_eq(nk_cluster_put_member(cluster, &member), NK_OK);
        cr_expect_eq(nk_cluster_total_shards(cluster), cases[i].known, "case %zu", i);
        nk_cluster_free(&cluster);
    }
}

Test(cluster_state, finds_shards_by_number)
{
    static const uint32_t numbers[] = {NK_SHARDS_MAX - 1, 0, 64, 63, 65, 4096, 1};
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    for (size_t i = 0; i < NK_COUNT_OF(numbers); i++) {
        struct nk_cluster_shard shard = {.shard = numbers[i], .term = 100 + i};
        nk_cluster_put_shard(cluster, &shard);
    }
    for (size_t i = 0; i < NK_COUNT_OF(numbers); i++) {
        cr_expect_eq(nk_cluster_shard(cluster, numbers[i])->term, 100 + i, "case %zu", i);
    }
    for (size_t i = 1; i < nk_cluster_shard_count(cluster); i++) {
        cr_expect_lt(nk_cluster_shard_at(cluster, i - 1)->shard,
                     nk_cluster_shard_at(cluster, i)->shard);
    }
    nk_cluster_free(&cluster);
}

Test(cluster_state, aborts_if_the_epoch_decreases, .signal = SIGABRT)
{
    struct nk_cluster *cluster = sample_cluster();
    nk_cluster_set_position(cluster, 50, 11, 99);
}

Test(cluster_state, aborts_on_an_out_of_range_member_index, .signal = SIGABRT)
{
    struct nk_cluster *cluster = sample_cluster();
    (void)nk_cluster_member_at(cluster, 3);
}
