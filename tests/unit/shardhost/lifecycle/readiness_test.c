/* Tests the readiness check, which indicates that it is safe to stop another host. */

#include <criterion/criterion.h>

#include "common/registry/problem_list.h"
#include "services/shardhost/engine/raftlog/raftlog.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_readiness, .timeout = 60);

static void ignore_record(void *, const struct raftlog_record *)
{
}

static void log_entry_after_a_gap(const struct nk_fs *fs)
{
    const struct raftlog_options options = {.segment_bytes = 4 * NK_MIB};
    const struct raftlog_record entry = {
        .kind = RAFTLOG_ENTRY,
        .shard = TEST_HOST_SHARD,
        .term = 100,
        .index = 100000,
        .entry_kind = RAFT_ENTRY_NOOP,
    };
    struct raftlog *log;
    cr_assert_eq(raftlog_open(fs, "raft", &options, ignore_record, NULL, &log, NULL), NK_OK);
    raftlog_stage(log, &entry);
    cr_assert(raftlog_begin_group_commit(log));
    cr_assert_eq(raftlog_write_and_sync(log), NK_OK);
    raftlog_end_group_commit(log);
    raftlog_close(&log);
}

/* Checks that the node reports its corrupt replicas as repairable. The only other problem is that
 * the hosts of a test cluster have no seeds. */
static void expect_repairable_corruption(struct test_host *node)
{
    uint64_t id = test_host_send(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT,
                                 nk_bytes_of(NULL, 0));
    test_host_tick(node);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, id);
    cr_assert_not_null(reply);
    Norikv__Internal__V1__ShardPositions *positions = norikv__internal__v1__shard_positions__unpack(
        NULL, reply->response.len, reply->response.data);
    cr_assert_not_null(positions);
    Norikv__V1__GetProblemsResponse *list = norikv__v1__get_problems_response__unpack(
        NULL, positions->report->problems.len, positions->report->problems.data);
    cr_assert_eq(list->n_problems, 2);
    cr_expect_eq(list->problems[0]->code, NK_PROBLEM(REPLICAS_CORRUPT));
    cr_expect_eq(list->problems[1]->code, NK_PROBLEM(SEEDS_MISSING));
    norikv__v1__get_problems_response__free_unpacked(list, NULL);
    norikv__internal__v1__shard_positions__free_unpacked(positions, NULL);
}

Test(shardhost_readiness, reports_the_size_right_after_a_restart)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t id = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
    test_host_restart_cold(&node);
    id = test_host_send(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT,
                        nk_bytes_of(NULL, 0));
    test_host_tick(&node);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(&node, id);
    cr_assert_not_null(reply);
    Norikv__Internal__V1__ShardPositions *positions = norikv__internal__v1__shard_positions__unpack(
        NULL, reply->response.len, reply->response.data);
    cr_assert_not_null(positions);
    cr_expect_eq(positions->leader_size->keys, 1);
    cr_expect_gt(positions->leader_size->bytes, 0);
    norikv__internal__v1__shard_positions__free_unpacked(positions, NULL);
    test_host_close(&node);
}

static void keep_two_copies(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 2;
}

/* Only two usable replicas remain, so stopping another host would be unsafe. */
Test(shardhost_readiness, not_ready_with_a_corrupt_replica)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 1000);
    cr_expect_str_eq(readiness_failed_check(cluster.hosts[2].role), "");

    /* With a replication factor of two, the store is not reset automatically. */
    test_cluster_change_registry(&cluster, keep_two_copies);
    test_cluster_run(&cluster, 1);
    test_cluster_kill(&cluster, 2);
    log_entry_after_a_gap(&cluster.hosts[2].fake.env.fs);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 1000);
    struct host *host = cluster.hosts[2].role;
    cr_assert_null(host->by_shard[TEST_HOST_SHARD]->raft);
    cr_expect_str_eq(readiness_failed_check(host), "replicas-corrupt");
    expect_repairable_corruption(&cluster.hosts[2]);
    test_cluster_close(&cluster);
}

Test(shardhost_readiness, resets_store_whose_log_has_a_gap)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 200);
    test_cluster_kill(&cluster, 2);
    log_entry_after_a_gap(&cluster.hosts[2].fake.env.fs);
    const char *reason;
    cr_expect_eq(test_host_try_start(&cluster.hosts[2], &reason), NK_CORRUPT);
    cr_expect_not_null(strstr(reason, "the log is missing an entry; other nodes have copies"), "%s",
                       reason);
    test_cluster_start(&cluster, 2);
    test_cluster_close(&cluster);
}

static void send_gossip_update(struct test_host *node, uint64_t number,
                               Norikv__Internal__V1__StateUpdate *update)
{
    update->publisher = 50;
    update->sequence = number;
    update->epoch = 100 + number;
    fake_env_deliver(&shardhost_role_ops, node->role,
                     fake_env_link(&node->fake, "ipc://run/gossip.bus"), NK_FRAME_STATE_UPDATE,
                     &update->base);
}

/* Makes gossip report a shard that has no replica on any of the test's hosts. */
static void gossip_shard(struct test_host *node, uint64_t number, uint32_t lost)
{
    char names[][4] = {"n0", "n1", "n2"};
    char *nodes[] = {names[0], names[1], names[2]};
    Norikv__Internal__V1__ShardState shard = NORIKV__INTERNAL__V1__SHARD_STATE__INIT;
    Norikv__Internal__V1__ShardState *shards[] = {&shard};
    shard.shard = TEST_HOST_SHARD + 1;
    shard.term = 1;
    shard.replica_nodes = nodes;
    shard.n_replica_nodes = NK_COUNT_OF(nodes);
    shard.lost = lost;
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.shards = shards;
    update.n_shards = 1;
    send_gossip_update(node, number, &update);
}

/* Makes gossip report that node n2 has restarted with an empty data directory. */
static void gossip_new_store(struct test_host *node, uint64_t number)
{
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    Norikv__Internal__V1__Member *members[] = {&member};
    const struct host *host = node->role;
    member.node_id = (char *)(uintptr_t)"n2";
    member.role = (char *)(uintptr_t)"shardhost";
    member.incarnation = 2;
    member.bus_address = (char *)(uintptr_t)"fake://host2";
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.store = 999;
    member.total_shards = host->total_shards;
    member.cluster_id = (ProtobufCBinaryData){sizeof host->identity.cluster_id,
                                              (uint8_t *)(uintptr_t)host->identity.cluster_id};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.members = members;
    update.n_members = 1;
    send_gossip_update(node, number, &update);
}

/* The host's data directory was wiped, and the shard's leader may not have detected that yet. */
Test(shardhost_readiness, not_ready_if_a_listed_replica_is_missing_at_startup)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 200);
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    gossip_shard(&cluster.hosts[2], 2, 0);
    test_cluster_run(&cluster, 1000);
    cr_expect_str_eq(readiness_failed_check(cluster.hosts[2].role), "replicas-lost");
    test_cluster_close(&cluster);
}

/* Gossip may report a new group shortly before the group's first message arrives. */
Test(shardhost_readiness, stays_ready_unless_its_own_replica_is_lost)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    struct host *host = cluster.hosts[2].role;
    cr_expect_str_eq(readiness_failed_check(host), "");
    gossip_shard(&cluster.hosts[2], 2, 0);
    test_cluster_run(&cluster, 1500);
    cr_expect_str_eq(readiness_failed_check(host), "");
    gossip_shard(&cluster.hosts[2], 3, 1 << 0);
    test_cluster_run(&cluster, 1500);
    cr_expect_str_eq(readiness_failed_check(host), "");
    gossip_shard(&cluster.hosts[2], 4, 1 << 2);
    test_cluster_run(&cluster, 1500);
    cr_expect_str_eq(readiness_failed_check(host), "replicas-lost");
    const char *reason;
    cr_expect_not(nk_health_ready(cluster.hosts[2].fake.context.health, &reason));
    cr_expect_str_eq(reason, "replicas-lost");
    test_cluster_close(&cluster);
}

static uint32_t lost_as_reported(struct test_host *node)
{
    const Norikv__Internal__V1__ShardReport *report =
        (const Norikv__Internal__V1__ShardReport *)fake_env_sent(&node->fake,
                                                                 NK_FRAME_SHARD_REPORT);
    for (size_t i = 0; i < report->n_shards; i++) {
        if (report->shards[i]->shard == TEST_HOST_SHARD) {
            cr_expect_eq(report->shards[i]->n_replica_nodes, 3);
            return report->shards[i]->lost;
        }
    }
    return UINT32_MAX;
}

static void replace_third_store(struct nk_cluster_registry *registry)
{
    cr_assert_eq(nk_cluster_registry_join(registry, 999, "n2"), NK_OK);
}

Test(shardhost_readiness, leader_reports_lost_replicas)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(lost_as_reported(&cluster.hosts[0]), 0);
    test_cluster_kill(&cluster, 2);
    for (size_t at = 0; at < 2; at++) {
        gossip_new_store(&cluster.hosts[at], 2);
    }
    test_cluster_run(&cluster, 2500);
    cr_expect_eq(lost_as_reported(&cluster.hosts[0]), 0, "gossip is not evidence");
    test_cluster_change_registry(&cluster, replace_third_store);
    test_host_tick(&cluster.hosts[0]);
    cr_expect_eq(lost_as_reported(&cluster.hosts[0]), 1 << 2);
    test_cluster_close(&cluster);
}

Test(shardhost_readiness, not_ready_while_entries_are_withheld)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    test_cluster_limit_disk(&cluster, 2, 25);
    test_cluster_run(&cluster, 3000);
    cr_expect_str_eq(readiness_failed_check(cluster.hosts[2].role), "disk-full");
    test_cluster_limit_disk(&cluster, 2, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 3000);
    cr_expect_str_eq(readiness_failed_check(cluster.hosts[2].role), "");
    test_cluster_close(&cluster);
}

/* Readiness is checked only once per second, and the deletion may free space before the next
 * check. */
Test(shardhost_readiness, not_ready_after_destroying_a_replica_on_a_full_disk)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    test_cluster_limit_disk(&cluster, 2, 75);
    test_cluster_run(&cluster, 1500);
    struct host *host = cluster.hosts[2].role;
    cr_assert_str_eq(readiness_failed_check(host), "");
    destroy_begin(host->by_shard[TEST_HOST_SHARD]);
    cr_expect_str_eq(readiness_failed_check(host), "disk-full");
    test_cluster_close(&cluster);
}

Test(shardhost_readiness, not_ready_until_a_new_replica_has_a_configuration)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 200);
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster.hosts[2].role, 5, 3, NULL, &replica), NK_OK);
    test_cluster_run(&cluster, 1000);
    cr_expect_str_eq(readiness_failed_check(cluster.hosts[2].role), "catching-up");
    test_cluster_close(&cluster);
}

static void set_third_member(struct test_cluster *cluster, enum raft_membership membership)
{
    struct replica *replica = ((struct host *)cluster->hosts[0].role)->by_shard[TEST_HOST_SHARD];
    struct raft_configuration wanted = *raft_current_configuration(replica->raft);
    wanted.members[2].before = membership;
    wanted.members[2].after = membership;
    cr_assert_eq(replica_configure(replica, &wanted), NK_OK);
    test_cluster_run(cluster, 500);
}

static void add_unreachable_store(struct nk_cluster_registry *registry)
{
    cr_assert_eq(nk_cluster_registry_join(registry, 103, "n3"), NK_OK);
}

/* Until the joint configuration ends, the group needs both old voters. */
Test(shardhost_readiness, not_ready_until_promotion_completes)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 200);
    test_cluster_kill(&cluster, 2);
    set_third_member(&cluster, RAFT_LEARNER);
    test_cluster_start(&cluster, 2);

    /* The leader postpones configuration changes while it waits for a link to a new store. The
     * learner therefore catches up without being promoted. */
    test_cluster_change_registry(&cluster, add_unreachable_store);
    test_cluster_run(&cluster, 1000);
    struct host *host = cluster.hosts[2].role;
    const struct raft_node *raft = host->by_shard[TEST_HOST_SHARD]->raft;
    cr_assert_eq(raft_current_configuration(raft)->members[2].after, RAFT_LEARNER);
    cr_assert_gt(raft_fresh_ms(raft), 0);
    cr_expect_str_eq(readiness_failed_check(host), "catching-up");
    cluster.disk_stalled[1] = true;
    set_third_member(&cluster, RAFT_VOTER);
    const struct raft_member *own =
        &raft_current_configuration(host->by_shard[TEST_HOST_SHARD]->raft)->members[2];
    cr_assert(own->before == RAFT_LEARNER && own->after == RAFT_VOTER);
    cr_expect_str_eq(readiness_failed_check(host), "catching-up");
    cluster.disk_stalled[1] = false;
    test_cluster_run(&cluster, 500);
    cr_expect_str_eq(readiness_failed_check(host), "");
    test_cluster_close(&cluster);
}
