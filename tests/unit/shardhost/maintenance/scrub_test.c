/* Tests that a scrub continues after a restart. */

#include <criterion/criterion.h>

#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_scrub, .timeout = 60);

#define FOLLOWER 2

static uint64_t scrubbed_bytes(struct test_cluster *cluster)
{
    return (uint64_t)fake_env_metric(&cluster->hosts[FOLLOWER].fake,
                                     "shardhost_scrubbed_bytes_total");
}

/* Restarts the follower, and runs the cluster until the follower has verified one table. */
static void restart_and_verify_one_table(struct test_cluster *cluster)
{
    test_cluster_kill(cluster, FOLLOWER);
    test_cluster_start(cluster, FOLLOWER);
    for (size_t ms = 0; scrubbed_bytes(cluster) == 0; ms++) {
        cr_assert_lt(ms, 10000);
        test_cluster_run(cluster, 1);
    }
}

static void flush_follower(struct test_cluster *cluster)
{
    test_cluster_run(cluster, 200);
    lsm_request_flush(
        ((struct host *)cluster->hosts[FOLLOWER].role)->by_shard[TEST_HOST_SHARD]->db);
    test_cluster_run(cluster, 200);
}

Test(shardhost_scrub, continues_at_the_saved_position_and_wraps_around)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);

    /* The tables are identified by their sizes. */
    const char *values[] = {"1", "abcdefghijklmnopqrstuvwxyz", "ABCDEFGHIJKLM"};
    for (size_t i = 0; i < NK_COUNT_OF(values); i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", values[i]), NK_OK);
        flush_follower(&cluster);
    }
    restart_and_verify_one_table(&cluster);
    uint64_t first_bytes = scrubbed_bytes(&cluster);

    /* Delay the second table until the position is due to be saved. */
    cluster.disk_stalled[FOLLOWER] = true;
    test_cluster_run(&cluster, 11000);
    cluster.disk_stalled[FOLLOWER] = false;
    test_cluster_run(&cluster, 5);
    uint64_t second_bytes = scrubbed_bytes(&cluster) - first_bytes;
    test_cluster_run(&cluster, 3000);
    uint64_t total_bytes = scrubbed_bytes(&cluster);
    uint64_t third_bytes = total_bytes - first_bytes - second_bytes;
    cr_assert(second_bytes > 0 && third_bytes > 0 && third_bytes != first_bytes);

    restart_and_verify_one_table(&cluster);
    cr_expect_eq(scrubbed_bytes(&cluster), third_bytes);
    test_cluster_run(&cluster, 3000);
    cr_expect_geq(scrubbed_bytes(&cluster), total_bytes + third_bytes);
    test_cluster_close(&cluster);
}
