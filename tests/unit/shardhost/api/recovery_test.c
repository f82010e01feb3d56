/* Tests the steps of a recovery on one survivor. The swarm simulation tests complete recoveries. */

#include <criterion/criterion.h>
#include <stdlib.h>

#include "proto/binary.h"
#include "proto/norikv/internal/v1/recovery.pb-c.h"
#include "services/shardhost/engine/kv/keyspace/keyspace.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name
#define SURVIVOR 2
#define HOUR_MS  ((uint64_t)3600000)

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

static void promote_survivor(void)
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
}

/* Promotes the survivor, and returns the keyspace's revision. */
static int64_t recover(void)
{
    promote_survivor();
    struct test_host *node = &cluster.hosts[SURVIVOR];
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

/* ---- Log time ---- */

/* Writes a key with a TTL of three hours, and lets the hosts save their clock anchors. Returns the
 * time of the write. */
static uint64_t put_expiring_key(void)
{
    uint64_t put_us = cluster.hosts[SURVIVOR].fake.now_us;
    uint64_t put = test_host_send_put_with_ttl(&cluster.hosts[0], "key", 3 * HOUR_MS);
    test_cluster_run(&cluster, 2500);
    cr_assert_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    return put_us;
}

/* Kills all hosts, and starts the survivor an hour later. Its wall clock gains `jump_ms` in the
 * meantime. */
static void restart_survivor_after_outage(uint64_t jump_ms)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
        fake_env_advance(&cluster.hosts[at].fake, HOUR_MS);
    }
    cluster.hosts[SURVIVOR].fake.wall_ms += jump_ms;
    test_cluster_start(&cluster, SURVIVOR);
    test_cluster_run(&cluster, 500);
}

/* Checks that the key expires neither early nor more than two seconds late after a recovery. */
static void expect_accurate_ttl_after_recovery(uint64_t put_us)
{
    struct test_host *node = &cluster.hosts[SURVIVOR];
    promote_survivor();
    uint64_t get = test_host_send_get(node, "key", "");
    test_cluster_run(&cluster, 10);
    const Norikv__V1__GetResponse *response = test_host_get_response(node, get);
    cr_assert_gt(response->n_meta, 0, "the key has expired");
    uint64_t lifetime_ms =
        strtoull(response->meta[0]->value, NULL, 10) + (node->fake.now_us - put_us) / NK_US_PER_MS;
    cr_expect_geq(lifetime_ms, 3 * HOUR_MS);
    cr_expect_leq(lifetime_ms, 3 * HOUR_MS + 2000);
}

Test(shardhost_recovery, an_outage_counts_toward_ttls_despite_a_constant_clock_error)
{
    cluster.hosts[SURVIVOR].fake.wall_ms += 24 * HOUR_MS;
    uint64_t put_us = put_expiring_key();
    restart_survivor_after_outage(0);
    expect_accurate_ttl_after_recovery(put_us);
}

Test(shardhost_recovery, a_clock_that_was_corrected_after_the_restart_does_not_expire_keys)
{
    uint64_t put_us = put_expiring_key();
    restart_survivor_after_outage(24 * HOUR_MS);
    cluster.hosts[SURVIVOR].fake.wall_ms -= 24 * HOUR_MS;
    expect_accurate_ttl_after_recovery(put_us);
}

Test(shardhost_recovery, the_correction_of_a_clock_survives_another_restart)
{
    uint64_t put_us = put_expiring_key();
    restart_survivor_after_outage(24 * HOUR_MS);
    cluster.hosts[SURVIVOR].fake.wall_ms -= 24 * HOUR_MS;
    test_cluster_run(&cluster, 2500);
    test_cluster_kill(&cluster, SURVIVOR);
    test_cluster_start(&cluster, SURVIVOR);
    test_cluster_run(&cluster, 500);
    expect_accurate_ttl_after_recovery(put_us);
}

Test(shardhost_recovery, a_survivor_that_has_followed_a_leader_ignores_its_wall_clock)
{
    uint64_t put_us = put_expiring_key();
    test_cluster_kill(&cluster, SURVIVOR);
    cluster.hosts[SURVIVOR].fake.wall_ms += 24 * HOUR_MS;
    test_cluster_start(&cluster, SURVIVOR);
    cr_assert_eq(test_cluster_put(&cluster, 0, "other", "1"), NK_OK);
    test_cluster_run(&cluster, 2000);
    (void)lose_write();
    expect_accurate_ttl_after_recovery(put_us);
}
