/* Tests the cluster version, which is the oldest release that may run in the cluster. */

#include <criterion/criterion.h>

#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_versions, .timeout = 60);

static uint32_t announced_version(const struct hosting *hosting)
{
    const struct host *host = hosting->role;
    return nk_member_self(host->member)->cluster_version;
}

Test(shardhost_versions, single_node_cluster_uses_its_build_version)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    fake_env_advance(&hosting.fake, 1000);
    hosting_tick(&hosting);
    cr_expect_gt(cluster_version_of_build(), 0);
    cr_expect_eq(announced_version(&hosting), cluster_version_of_build());
    hosting_close(&hosting);
}
