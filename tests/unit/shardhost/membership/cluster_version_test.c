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

static void raise_version(struct nk_cluster_registry *registry)
{
    registry->cluster_version = nk_version_current() + 1;
}

Test(shardhost_versions, a_running_host_exits_when_it_receives_a_newer_cluster_version)
{
    struct test_cluster cluster;
    const char *reason;
    test_cluster_open_bootstrapped(&cluster);
    cr_expect_eq(test_host_fault(&cluster.hosts[0], &reason), NK_OK);
    test_cluster_change_registry(&cluster, raise_version);
    cr_assert_eq(test_host_fault(&cluster.hosts[0], &reason), NK_FORMAT_TOO_NEW);
    cr_expect_not_null(strstr(reason, "the cluster runs version"), "%s", reason);
    test_cluster_close(&cluster);
}
