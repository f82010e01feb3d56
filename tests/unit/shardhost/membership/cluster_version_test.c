/* Tests the cluster version, which is the oldest release that may run in the cluster. */

#include <criterion/criterion.h>

#include "common/service/version.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_versions, .timeout = 60);

static uint32_t announced_version(const struct test_host *node)
{
    const struct host *host = node->role;
    return nk_gossip_client_self(host->gossip_client)->cluster_version;
}

Test(shardhost_versions, single_node_cluster_uses_its_build_version)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    fake_env_advance(&node.fake, 1000);
    test_host_tick(&node);
    cr_expect_gt(nk_version_current(), 0);
    cr_expect_eq(announced_version(&node), nk_version_current());
    test_host_close(&node);
}
