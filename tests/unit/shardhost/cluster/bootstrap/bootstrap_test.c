/* Tests how a new store bootstraps or joins a cluster, including crashes along the way. */

#include <criterion/criterion.h>

#include "services/shardhost/cluster/bootstrap/bootstrap.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_bootstrap, .timeout = 60);

/* The store crashes between the two bootstrap writes, and other nodes create a cluster in the
 * meantime. */
Test(shardhost_bootstrap, aborted_bootstrap_leaves_no_system_shard)
{
    struct hosting hosting = {.id_next = 1, .shard = HOSTING_SHARD};
    fake_env_open(&hosting.fake);
    hosting.fake.config.node_id = "n9";
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct identity identity;
    identity_begin(&identity, &prng);
    cr_assert_eq(identity_write(&hosting.fake.context, &identity, &reason), NK_OK, "%s", memory);
    fake_env_fail(&hosting.fake, FAKE_ENV_META_PUT, 2, NK_IO);
    cr_assert_eq(
        bootstrap_new_cluster(&hosting.fake.context, &identity, &identity.store, 1, &prng, &reason),
        NK_IO);
    const char *why;
    cr_assert_eq(hosting_try_start(&hosting, &why), NK_OK, "%s", why);
    hosting_meet(&hosting);
    hosting_tick(&hosting);
    trio_tell(&hosting, TRIO_HOSTS, "n0");
    hosting_settle(&hosting);
    const struct host *host = hosting.role;
    cr_assert(identity_has_cluster(&host->identity), "it has joined");
    hosting_restart(&hosting);
    host = hosting.role;
    cr_assert(identity_has_cluster(&host->identity));
    cr_expect_null(host->by_id[host->total_shards]);
    hosting_close(&hosting);
}

/* The bootstrapping store waits for all promises, so a lost promise would block it forever. */
Test(shardhost_bootstrap, republishes_promise_after_restart)
{
    struct hosting hosting = {.id_next = 1, .shard = HOSTING_SHARD};
    fake_env_open(&hosting.fake);
    hosting.fake.config.node_id = "n9";
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct identity identity;
    identity_begin(&identity, &prng);
    identity.promised_to = 1;
    cr_assert_eq(identity_write(&hosting.fake.context, &identity, &reason), NK_OK, "%s", memory);
    const char *why;
    cr_assert_eq(hosting_try_start(&hosting, &why), NK_OK, "%s", why);
    const struct host *host = hosting.role;
    cr_expect_eq(nk_member_self(host->member)->promised_to, 1);
    hosting_meet(&hosting);
    trio_tell(&hosting, 0, "");
    hosting_tick(&hosting);
    cr_expect_eq(hosting.fake.log_counts[NK_LOG_WARN], 0);
    fake_env_advance(&hosting.fake, 10000);
    hosting_tick(&hosting);
    cr_expect_str_eq(hosting.fake.log_message, "no cluster yet", "and why");
    hosting_close(&hosting);
}

Test(shardhost_bootstrap, an_empty_store_does_not_bootstrap_while_gossip_belongs_to_a_cluster)
{
    for (size_t gossip_has_joined = 0; gossip_has_joined <= 1; gossip_has_joined++) {
        struct hosting hosting = {.id_next = 1, .shard = HOSTING_SHARD};
        fake_env_open(&hosting.fake);
        const char *why;
        cr_assert_eq(hosting_try_start(&hosting, &why), NK_OK, "%s", why);
        hosting_tick(&hosting);
        hosting_register(&hosting);
        struct nk_cluster_member gossip = {
            .node_id = "n1", .role = "gossip", .incarnation = 50, .state = NK_MEMBER_ALIVE};
        gossip.cluster_id[0] = (uint8_t)gossip_has_joined;
        Norikv__Internal__V1__Member member;
        nk_cluster_member_write(&gossip, &member);
        Norikv__Internal__V1__Member *members[] = {&member};
        Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
        update.publisher = gossip.incarnation;
        update.sequence = 1;
        update.epoch = 1;
        update.snapshot = true;
        update.members = members;
        update.n_members = 1;
        fake_env_deliver(&shardhost_role_ops, hosting.role,
                         fake_env_link(&hosting.fake, "ipc:///data/run/gossip.bus"),
                         NK_FRAME_STATE_UPDATE, &update.base);
        hosting_settle(&hosting);
        fake_env_advance(&hosting.fake, 20000);
        hosting_settle(&hosting);
        const struct host *host = hosting.role;
        cr_expect_eq(identity_has_cluster(&host->identity), !gossip_has_joined);
        hosting_close(&hosting);
    }
}
