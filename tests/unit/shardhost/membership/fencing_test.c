/* Restoring an earlier value of the history has the same effect on admission as restoring a copy of
 * the whole data directory. */

#include <criterion/criterion.h>

#include "services/shardhost/membership/fencing.h"
#include "services/shardhost/host/host.h"
#include "tests/unit/shardhost/trio.h"
#include "services/shardhost/lifecycle/readiness.h"

TestSuite(shardhost_fencing, .timeout = 60);

#define VICTIM 2

static struct host *host_at(struct trio *trio, size_t at)
{
    return trio->hosts[at].role;
}

static void restart(struct trio *trio, size_t at)
{
    trio_kill(trio, at);
    trio_start(trio, at);
    trio_run(trio, 1000);
}

static void roll_back_victim(struct trio *trio)
{
    const struct nk_meta *meta = &trio->hosts[VICTIM].fake.env.meta;
    struct nk_bytes key = nk_bytes_of_string("history");
    struct nk_buf snapshot = {0};
    cr_assert_eq(meta->ops->get(meta->ctx, key, &snapshot), NK_OK);
    restart(trio, VICTIM);
    trio_kill(trio, VICTIM);
    cr_assert_eq(meta->ops->put(meta->ctx, key, nk_buf_bytes(&snapshot)), NK_OK);
    nk_buf_deinit(&snapshot);
}

Test(shardhost_fencing, power_loss_is_not_a_rollback)
{
    struct trio trio;
    trio_open(&trio);
    for (size_t round = 0; round < 6; round++) {
        cr_assert_eq(trio_put(&trio, trio_leader(&trio, 2000), "key", "value"), NK_OK);
        restart(&trio, round % TRIO_HOSTS);
        cr_assert_not(fencing_is_fenced(host_at(&trio, round % TRIO_HOSTS)));
    }
    trio_close(&trio);
}

Test(shardhost_fencing, fenced_store_does_not_complete_a_quorum)
{
    struct trio trio;
    trio_open(&trio);
    roll_back_victim(&trio);

    /* The peers must detect the rollback from what they have persisted. */
    restart(&trio, 0);
    restart(&trio, 1);
    trio_start(&trio, VICTIM);
    trio_run(&trio, 1000);
    cr_assert(fencing_is_fenced(host_at(&trio, VICTIM)));
    cr_expect_str_eq(readiness_obstacle(host_at(&trio, VICTIM)), "store-fenced");
    cr_expect_eq(trio_put(&trio, trio_leader(&trio, 2000), "key", "value"), NK_OK);

    trio_kill(&trio, 1);
    trio_run(&trio, 3000);
    cr_expect_neq(trio_put(&trio, 0, "key", "other"), NK_OK);
    cr_expect_neq(trio_put(&trio, VICTIM, "key", "other"), NK_OK);

    trio_kill(&trio, 0);
    restart(&trio, VICTIM);
    cr_expect(fencing_is_fenced(host_at(&trio, VICTIM)));
    trio_close(&trio);
}
