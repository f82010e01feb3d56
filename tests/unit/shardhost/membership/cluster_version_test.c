/* The lowest release that all hosts run, as the system shard has it. */

#include <criterion/criterion.h>

#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"
#include "services/shardhost/membership/cluster_version.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_versions, .timeout = 60);

static uint32_t told(const struct hosting *hosting)
{
    const struct host *host = hosting->role;
    return nk_member_self(host->member)->cluster_version;
}

Test(shardhost_versions, a_host_alone_runs_what_the_cluster_runs)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    fake_env_advance(&hosting.fake, 1000);
    hosting_tick(&hosting);
    cr_expect_gt(cluster_version_of_build(), 0);
    cr_expect_eq(told(&hosting), cluster_version_of_build());
    hosting_close(&hosting);
}
