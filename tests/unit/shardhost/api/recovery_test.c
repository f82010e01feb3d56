/* Tests the steps of a recovery on a survivor that has missed the advance of the cluster version.
 * The swarm simulation tests complete recoveries. */

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "services/shardhost/engine/kv/keyspace/keyspace.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name
#define SURVIVOR 2

static struct test_cluster cluster;

static void setup(void)
{
    test_cluster_open(&cluster);
}

static void teardown(void)
{
    test_cluster_close(&cluster);
}

TestSuite(shardhost_recovery, .init = setup, .fini = teardown, .timeout = 60);

static int64_t await_revision(size_t at, uint64_t id)
{
    test_cluster_run(&cluster, 500);
    cr_assert_eq(test_host_err(&cluster.hosts[at], id), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(&cluster.hosts[at], id);
    return test_keyspace_unpack(nk_bytes_of_binary(reply->response))->revision;
}

/* Writes a key through host 0, and returns the revision. */
static int64_t write_key(void)
{
    write_message *request = test_write_txn(TEST_OPS({.put = "a", .value = "1"}));
    request->keyspace = test_host_key(&cluster.hosts[0], "default");
    return await_revision(
        0, test_host_send_message(&cluster.hosts[0], OP(KEYSPACE_WRITE), &request->base));
}

/* Isolates the survivor, writes a key and kills the other hosts. Returns the revision of the lost
 * write. */
static int64_t lose_write(void)
{
    test_cluster_isolate(&cluster, SURVIVOR, true);
    int64_t revision = write_key();
    test_cluster_kill(&cluster, 0);
    test_cluster_kill(&cluster, 1);
    return revision;
}

/* Promotes the survivor, and returns the keyspace's revision. */
static int64_t recover(void)
{
    struct test_host *node = &cluster.hosts[SURVIVOR];
    const struct host *host = node->role;
    struct nk_cluster_registry registry;
    nk_cluster_registry_copy(membership_registry(host), &registry);
    registry.version = (struct nk_registry_version){.recovery = 1};
    registry.recovery_term = 2 * NK_RECOVERY_TERM_MARGIN;
    struct nk_buf encoded = {0};
    nk_cluster_registry_encode(&registry, NK_REGISTRY_COMPLETE, &encoded);
    nk_cluster_registry_deinit(&registry);

    const struct replica *replica = host->by_shard[TEST_HOST_SHARD];
    struct raft_status status;
    raft_get_status_without_lease(replica->raft, &status);
    Norikv__Internal__V1__RecoveryStep step = NORIKV__INTERNAL__V1__RECOVERY_STEP__INIT;
    step.shard = TEST_HOST_SHARD;
    step.action = NORIKV__INTERNAL__V1__RECOVERY_STEP__ACTION__ACTION_PROMOTE;
    step.replica_id = replica->replica_id;
    step.last_term = status.last_term;
    step.last_index = status.last;
    Norikv__Internal__V1__RecoveryStep *step_list[] = {&step};
    Norikv__Internal__V1__RecoverySteps steps = NORIKV__INTERNAL__V1__RECOVERY_STEPS__INIT;
    steps.registry = nk_binary_of(nk_buf_bytes(&encoded));
    steps.steps = step_list;
    steps.n_steps = 1;
    (void)test_host_send_message(node, OP(RECOVERY_STEPS), &steps.base);
    nk_buf_deinit(&encoded);
    cr_assert_eq(test_cluster_leader(&cluster, 5000), SURVIVOR);

    read_message *request = test_read_status();
    request->keyspace = test_host_key(node, "default");
    return await_revision(SURVIVOR,
                          test_host_send_message(node, OP(KEYSPACE_READ), &request->base));
}

Test(shardhost_recovery, an_applied_keyspace_makes_a_recovery_raise_the_revision)
{
    (void)write_key();
    int64_t lost_revision = lose_write();
    cr_expect_gt(recover(), lost_revision);
}

Test(shardhost_recovery, a_keyspace_in_the_log_makes_a_recovery_raise_the_revision)
{
    (void)write_key();
    int64_t lost_revision = lose_write();
    test_cluster_kill(&cluster, SURVIVOR);
    test_cluster_start(&cluster, SURVIVOR);
    test_cluster_run(&cluster, 500);
    const struct host *host = cluster.hosts[SURVIVOR].role;
    cr_assert_not(kv_has_revisions(host->by_shard[TEST_HOST_SHARD]->kv));
    cr_expect_gt(recover(), lost_revision);
}
