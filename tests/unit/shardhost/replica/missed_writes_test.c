/* Tests that a host reports the writes that a member has missed, even after a power failure. */

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_missed_writes, .timeout = 60);

/* Returns the index of the missed write in the recovery report of a host, or 0. */
static uint64_t reported_index(struct test_cluster *cluster, size_t at)
{
    struct test_host *node = &cluster->hosts[at];
    uint64_t id = test_host_send(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RECOVERY_REPORT,
                                 (struct nk_bytes){0});
    test_cluster_run(cluster, 1);
    struct nk_arena arena;
    nk_arena_init(&arena, 4 * NK_KIB, 0);
    const Norikv__Internal__V1__RecoveryReport *report =
        (const void *)nk_unpack(&norikv__internal__v1__recovery_report__descriptor,
                                nk_bytes_of_binary(test_host_reply(node, id)->response), &arena);
    uint64_t index = 0;
    for (size_t i = 0; i < report->n_groups; i++) {
        index = report->groups[i]->shard == node->shard ? report->groups[i]->write_index : index;
    }
    nk_arena_deinit(&arena);
    return index;
}

Test(shardhost_missed_writes, a_position_survives_a_power_failure)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    size_t leader = test_cluster_leader(&cluster, 5000);
    size_t follower = 1 - leader;
    cr_assert_eq(test_cluster_put(&cluster, leader, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 3000);
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 2000);
    uint64_t index = reported_index(&cluster, follower);
    cr_assert_gt(index, 0);

    test_cluster_kill(&cluster, leader);
    test_cluster_kill(&cluster, follower);
    test_cluster_start(&cluster, follower);
    cr_expect_eq(reported_index(&cluster, follower), index);
    test_cluster_close(&cluster);
}
