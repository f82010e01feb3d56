/* Tests how a new store bootstraps or joins a cluster, including crashes along the way. */

#include <criterion/criterion.h>

#include "services/shardhost/control/bootstrap/bootstrap.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_bootstrap, .timeout = 60);

/* The store crashes between the two bootstrap writes, and other nodes create a cluster in the
 * meantime. */
Test(shardhost_bootstrap, aborted_bootstrap_leaves_no_system_shard)
{
    struct test_host node = {.id_next = 1, .shard = TEST_HOST_SHARD};
    fake_env_open(&node.fake);
    node.fake.config.node_id = "n9";
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct identity identity;
    identity_init(&identity, &prng);
    cr_assert_eq(identity_write(&node.fake.context, &identity, &reason), NK_OK, "%s", memory);
    fake_env_fail(&node.fake, FAKE_ENV_META_PUT, 2, NK_IO);
    cr_assert_eq(
        bootstrap_new_cluster(&node.fake.context, &identity, &identity.store, 1, &prng, &reason),
        NK_IO);
    const char *error;
    cr_assert_eq(test_host_try_start(&node, &error), NK_OK, "%s", error);
    test_host_connect_gateway(&node);
    test_host_tick(&node);
    test_cluster_gossip_subset(&node, TEST_CLUSTER_HOSTS, "n0");
    test_host_settle(&node);
    const struct host *host = node.role;
    cr_assert(identity_has_cluster(&host->identity), "the store must have joined the cluster");
    test_host_restart(&node);
    host = node.role;
    cr_assert(identity_has_cluster(&host->identity));
    cr_expect_null(host->by_shard[host->total_shards]);
    test_host_close(&node);
}

/* The bootstrapping store waits until every other store has promised to join its cluster. A store
 * must therefore republish its promise after a restart, or the bootstrap would block forever. */
Test(shardhost_bootstrap, republishes_promise_after_restart)
{
    struct test_host node = {.id_next = 1, .shard = TEST_HOST_SHARD};
    fake_env_open(&node.fake);
    node.fake.config.node_id = "n9";
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_prng prng;
    nk_prng_init(&prng, 1);
    struct identity identity;
    identity_init(&identity, &prng);
    identity.promised_to = 1;
    cr_assert_eq(identity_write(&node.fake.context, &identity, &reason), NK_OK, "%s", memory);
    const char *error;
    cr_assert_eq(test_host_try_start(&node, &error), NK_OK, "%s", error);
    const struct host *host = node.role;
    cr_expect_eq(nk_gossip_client_self(host->gossip_client)->promised_to, 1);
    test_host_connect_gateway(&node);
    test_cluster_gossip_subset(&node, 0, "");
    test_host_tick(&node);
    cr_expect_eq(node.fake.log_counts[NK_LOG_WARN], 0);
    fake_env_advance(&node.fake, 10000);
    test_host_tick(&node);
    cr_expect_str_eq(node.fake.log_message, "waiting for a cluster", "a long wait must be logged");
    test_host_close(&node);
}

Test(shardhost_bootstrap, empty_store_does_not_bootstrap_while_gossip_belongs_to_a_cluster)
{
    for (size_t gossip_has_joined = 0; gossip_has_joined <= 1; gossip_has_joined++) {
        struct test_host node = {.id_next = 1, .shard = TEST_HOST_SHARD};
        fake_env_open(&node.fake);
        const char *error;
        cr_assert_eq(test_host_try_start(&node, &error), NK_OK, "%s", error);
        test_host_tick(&node);
        test_host_register(&node);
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
        fake_env_deliver(&shardhost_role_ops, node.role,
                         fake_env_link(&node.fake, "ipc://run/gossip.bus"), NK_FRAME_STATE_UPDATE,
                         &update.base);
        test_host_settle(&node);
        fake_env_advance(&node.fake, 20000);
        test_host_settle(&node);
        const struct host *host = node.role;
        cr_expect_eq(identity_has_cluster(&host->identity), !gossip_has_joined);
        test_host_close(&node);
    }
}
