/* Tests the fencing of stores that have been rolled back. The tests restore an earlier value of the
 * store's persisted history, which has the same effect on admission as restoring a copy of the
 * whole data directory. */

#include <criterion/criterion.h>

#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/host/host.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "services/shardhost/lifecycle/readiness.h"

TestSuite(shardhost_fencing, .timeout = 60);

#define VICTIM 2

static struct host *host_at(struct test_cluster *cluster, size_t at)
{
    return cluster->hosts[at].role;
}

static void restart(struct test_cluster *cluster, size_t at)
{
    test_cluster_kill(cluster, at);
    test_cluster_start(cluster, at);
    test_cluster_run(cluster, 1000);
}

static void roll_back_victim(struct test_cluster *cluster)
{
    const struct nk_meta *meta = &cluster->hosts[VICTIM].fake.env.meta;
    struct nk_bytes key = nk_bytes_of_string("history");
    struct nk_buf snapshot = {0};
    cr_assert_eq(meta->ops->get(meta->ctx, key, &snapshot), NK_OK);
    restart(cluster, VICTIM);
    test_cluster_kill(cluster, VICTIM);
    cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&snapshot)), NK_OK);
    nk_buf_deinit(&snapshot);
}

Test(shardhost_fencing, power_loss_is_not_a_rollback)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t round = 0; round < 6; round++) {
        cr_assert_eq(
            test_cluster_put(&cluster, test_cluster_leader(&cluster, 2000), "key", "value"), NK_OK);
        restart(&cluster, round % TEST_CLUSTER_HOSTS);
        cr_assert_not(fencing_is_fenced(host_at(&cluster, round % TEST_CLUSTER_HOSTS)));
    }
    test_cluster_close(&cluster);
}

Test(shardhost_fencing, fenced_store_does_not_complete_a_quorum)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    roll_back_victim(&cluster);

    /* The peers must detect the rollback from their persisted state. */
    restart(&cluster, 0);
    restart(&cluster, 1);
    test_cluster_start(&cluster, VICTIM);
    test_cluster_run(&cluster, 1000);
    cr_assert(fencing_is_fenced(host_at(&cluster, VICTIM)));
    cr_expect_str_eq(readiness_failed_check(host_at(&cluster, VICTIM)), "store-fenced");
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 2000), "key", "value"),
                 NK_OK);

    test_cluster_kill(&cluster, 1);
    test_cluster_run(&cluster, 3000);
    cr_expect_neq(test_cluster_put(&cluster, 0, "key", "other"), NK_OK);
    cr_expect_neq(test_cluster_put(&cluster, VICTIM, "key", "other"), NK_OK);

    test_cluster_kill(&cluster, 0);
    restart(&cluster, VICTIM);
    cr_expect(fencing_is_fenced(host_at(&cluster, VICTIM)));
    test_cluster_close(&cluster);
}
