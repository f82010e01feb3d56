/* Tests the cluster version, which is the oldest release that may run in the cluster. */

#include <criterion/criterion.h>

#include "common/registry/registry_file.h"
#include "common/service/version.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/control/registry_leader.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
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

static struct replica *replica_at(const struct test_cluster *cluster, size_t at, uint32_t shard)
{
    return ((struct host *)cluster->hosts[at].role)->by_shard[shard];
}

Test(shardhost_versions, a_host_that_does_not_know_the_version_neither_writes_nor_flushes)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 200);
    cr_assert_eq(test_cluster_put(&cluster, 0, "key", "value"), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
        cr_assert_eq(nk_fs_remove(&cluster.hosts[at].fake.env.fs, NK_REGISTRY_FILE), NK_OK);
    }
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_start(&cluster, at);
    }
    size_t leader = test_cluster_leader(&cluster, 10000);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "key", ""), "value");
    cr_expect_eq(test_cluster_put(&cluster, leader, "key", "other"), NK_UNAVAILABLE);
    struct lsm_db *db = replica_at(&cluster, leader, TEST_HOST_SHARD)->db;
    lsm_request_flush(db);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(lsm_durable(db).index, 0);
    test_cluster_close(&cluster);
}

static void start_with_registry(struct test_cluster *cluster, size_t at,
                                const struct nk_cluster_registry *registry)
{
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(registry, NK_REGISTRY_COMPLETE, &encoded);
    cr_assert_eq(nk_registry_file_write(&cluster->hosts[at].fake.env.fs, nk_buf_bytes(&encoded)),
                 NK_OK);
    nk_buf_deinit(&encoded);
    test_cluster_start(cluster, at);
}

Test(shardhost_versions, a_hold_can_be_released_if_the_quorum_needs_a_snapshot)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    struct test_host *first = &cluster.hosts[0];
    const uint32_t system = first->fake.config.cluster.total_shards;
    cr_assert(replica_at(&cluster, 0, system)->is_leader);

    /* The third host misses entries that the others flush, and then some that they do not. */
    test_cluster_kill(&cluster, 2);
    first->shard = system;
    for (size_t i = 0; i < 6; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "flushed", test_host_long_value()), NK_OK);
    }
    test_cluster_run(&cluster, 200);
    struct nk_cluster_registry registry;
    nk_cluster_registry_copy(membership_registry(first->role), &registry);
    registry.cluster_version = nk_version_parse("0.10.0");
    registry.version_held = true;
    registry_leader_propose(first->role, &registry);
    test_cluster_run(&cluster, 200);
    nk_cluster_registry_copy(membership_registry(first->role), &registry);
    cr_assert(registry.version_held);
    test_cluster_kill(&cluster, 0);
    test_cluster_kill(&cluster, 1);
    start_with_registry(&cluster, 0, &registry);
    start_with_registry(&cluster, 2, &registry);
    nk_cluster_registry_deinit(&registry);

    const struct replica *leader = replica_at(&cluster, 0, system);
    raft_index durable = lsm_durable(leader->db).index;
    test_cluster_run(&cluster, 10000);
    cr_assert(leader->is_leader);
    cr_expect_eq(lsm_durable(leader->db).index, durable);
    cr_expect_eq(lsm_durable(replica_at(&cluster, 2, system)->db).index, 0);

    Norikv__V1__ReleaseClusterVersionRequest request =
        NORIKV__V1__RELEASE_CLUSTER_VERSION_REQUEST__INIT;
    enum nk_err err = NK_NOT_LEADER;
    for (size_t attempt = 0; attempt < 50 && err == NK_NOT_LEADER; attempt++) {
        uint64_t id = test_host_send_message(
            first, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RELEASE_CLUSTER_VERSION, &request.base);
        test_cluster_run(&cluster, 100);
        err = test_host_err(first, id);
    }
    cr_expect_eq(err, NK_OK);
    cr_expect_not(membership_registry(cluster.hosts[2].role)->version_held);
    test_cluster_close(&cluster);
}
