/* Tests replication, elections and catch-up of one shard on three hosts. */

#include <criterion/criterion.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/norikv/v1/meta.pb-c.h"
#include "services/shardhost/catchup/snapshot_source.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/api/get.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/api/peer_messages.h"
#include "services/shardhost/shutdown.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"
#include "services/shardhost/control/group_review.h"

TestSuite(shardhost_replication, .timeout = 60);

Test(shardhost_replication, acknowledges_put_when_durable_on_a_majority)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", ""), "1");
    cluster.disk_stalled[1] = true;
    cr_expect_eq(test_cluster_put(&cluster, 0, "b", "2"), NK_OK, "two replicas form a quorum");
    cluster.disk_stalled[2] = true;
    uint64_t put = test_host_send_put(&cluster.hosts[0], "c", "3");
    test_cluster_run(&cluster, 100);
    cr_expect_null(test_host_reply(&cluster.hosts[0], put),
                   "the entry is durable on only one replica");
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 5);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    cluster.disk_stalled[1] = false;
    test_cluster_close(&cluster);
}

/* Returns the replica of a data shard that the host leads. */
static struct replica *find_led_replica(struct test_cluster *cluster, size_t at)
{
    const struct host *host = cluster->hosts[at].role;
    for (uint32_t id = 0; id < host->total_shards; id++) {
        if (host->by_shard[id]->is_leader) {
            return host->by_shard[id];
        }
    }
    cr_assert_fail("host %zu leads no shard", at);
    return NULL;
}

/* Transfers a shard from host 0 to host 1, whose slow link carries a large value of another shard
 * between the vote requests and the first append. Makes the transferred shard the current shard of
 * every host. */
static void elect_delayed_leader(struct test_cluster *cluster)
{
    test_cluster_open_bootstrapped(cluster);
    struct replica *old_leader = find_led_replica(cluster, 0);
    const struct host *host = cluster->hosts[1].role;
    struct replica *successor = host->by_shard[old_leader->shard_id];
    cluster->hosts[1].shard = find_led_replica(cluster, 1)->shard_id;
    uint64_t term = successor->term;
    cr_assert_eq(replica_transfer_leadership(old_leader, successor->replica_id), NK_OK);
    for (size_t ms = 0; ms < 100 && successor->term == term; ms++) {
        test_cluster_run(cluster, 1);
    }

    /* Two copies of the value take about two seconds. */
    cluster->bytes_per_ms[1] = 1000;
    (void)test_host_send_put(&cluster->hosts[1], "large", test_host_large_value());
    test_cluster_run(cluster, 100);
    cr_assert(successor->is_leader);
    cr_assert_eq(old_leader->leader_store, 0, "the first append must still be queued");
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].shard = successor->shard_id;
    }
}

Test(shardhost_replication, replaces_a_new_leader_whose_first_append_is_delayed)
{
    struct test_cluster cluster;
    elect_delayed_leader(&cluster);
    cr_expect_neq(test_cluster_leader(&cluster, 600), 1);
    test_cluster_close(&cluster);
}

Test(shardhost_replication, a_small_entry_waits_for_one_large_entry_of_other_shards)
{
    struct test_cluster cluster;
    test_cluster_open_bootstrapped(&cluster);
    struct test_host *node = &cluster.hosts[0];
    const struct host *host = node->role;
    for (uint32_t id = 0; id < host->total_shards; id++) {
        for (size_t at = 1; at < TEST_CLUSTER_HOSTS; at++) {
            struct replica *other = ((struct host *)cluster.hosts[at].role)->by_shard[id];
            if (other->is_leader) {
                (void)replica_transfer_leadership(other, host->by_shard[id]->replica_id);
            }
        }
    }
    test_cluster_run(&cluster, 50);

    /* At 200 Mbit/s, the two copies of a large value take 84 ms. */
    cluster.bytes_per_ms[0] = 25000;
    for (node->shard = 1; node->shard < host->total_shards; node->shard++) {
        cr_assert(host->by_shard[node->shard]->is_leader);
        for (size_t i = 0; i < 2; i++) {
            (void)test_host_send_put(node, "large", test_host_large_value());
        }
    }
    node->shard = 0;
    for (size_t round = 0; round < 5; round++) {
        uint64_t put = test_host_send_put(node, "small", "1");
        size_t ms = 0;
        for (; ms < 2000 && test_host_reply(node, put) == NULL; ms++) {
            test_cluster_run(&cluster, 1);
        }
        cr_expect_leq(ms, 300, "round %zu took %zu simulated ms", round, ms);
        cr_expect_eq(test_host_err(node, put), NK_OK);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_replication, fails_over_and_the_old_leader_catches_up)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "before", "1"), NK_OK);
    test_cluster_kill(&cluster, 0);
    size_t leader = test_cluster_leader(&cluster, 700);
    cr_expect_neq(leader, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "before", ""), "1");
    cr_expect_eq(test_cluster_put(&cluster, leader, "during", "2"), NK_OK);
    test_cluster_start(&cluster, 0);
    test_cluster_run(&cluster, 300);
    cr_expect_eq(test_cluster_leader(&cluster, 0), leader,
                 "the restarted host must not depose the leader");
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "during", "stale_ok"), "2");
    test_cluster_kill(&cluster, 3 - leader);
    cr_expect_eq(test_cluster_put(&cluster, leader, "after", "3"), NK_OK,
                 "the restarted replica must count toward the quorum");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, isolated_leader_steps_down)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_isolate(&cluster, 0, true);
    uint64_t lost = test_host_send_put(&cluster.hosts[0], "a", "lost");
    test_cluster_run(&cluster, 450);
    uint64_t rejected = test_host_send_put(&cluster.hosts[0], "a", "rejected");
    test_cluster_run(&cluster, 250);
    cr_expect_null(test_host_reply(&cluster.hosts[0], lost),
                   "the outcome of the put is not known yet");
    cr_expect_eq(test_host_err(&cluster.hosts[0], rejected), NK_NOT_LEADER);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_assert_neq(leader, 0);
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    test_cluster_isolate(&cluster, 0, false);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(test_host_err(&cluster.hosts[0], lost), NK_NOT_LEADER,
                 "the entry has been overwritten");
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "2");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, follower_redirects_and_serves_stale_reads)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    uint64_t put = test_host_send_put(&cluster.hosts[1], "a", "2");
    uint64_t get = test_host_send_get(&cluster.hosts[1], "a", "");
    test_cluster_run(&cluster, 1);
    cr_expect_eq(test_host_err(&cluster.hosts[1], put), NK_NOT_LEADER);
    cr_expect_str_eq(test_host_reply(&cluster.hosts[1], put)->leader_node, "n0");
    cr_expect_eq(test_host_err(&cluster.hosts[1], get), NK_NOT_LEADER);

    /* After two heartbeats, the follower knows the leader's commit index and the time at which that
     * index was current. */
    test_cluster_run(&cluster, 210);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "1");
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "bounded_staleness"), "1");
    test_cluster_isolate(&cluster, 1, true);
    test_cluster_run(&cluster, cluster.hosts[1].fake.config.limits.max_staleness_ms + 1);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "1");
    get = test_host_send_get(&cluster.hosts[1], "a", "bounded_staleness");
    test_cluster_run(&cluster, 1);
    cr_expect_eq(test_host_err(&cluster.hosts[1], get), NK_NOT_LEADER,
                 "the follower may exceed the staleness bound");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, read_only_transaction_uses_the_strongest_consistency_of_its_gets)
{
    static const struct {
        const char *levels[2];
        enum nk_err on_follower;
    } cases[] = {{{"stale_ok", "stale_ok"}, NK_OK},
                 {{"stale_ok", "linearizable"}, NK_NOT_LEADER},
                 {{"lease", "stale_ok"}, NK_NOT_LEADER}};
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    struct test_host *follower = &cluster.hosts[1];
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__V1__GetRequest gets[2];
        Norikv__V1__Op ops[2];
        for (size_t k = 0; k < 2; k++) {
            norikv__v1__get_request__init(&gets[k]);
            gets[k].key = test_host_key(follower, "a");
            gets[k].consistency = (char *)(uintptr_t)cases[i].levels[k];
            norikv__v1__op__init(&ops[k]);
            ops[k].op_case = NORIKV__V1__OP__OP_GET;
            ops[k].get = &gets[k];
        }
        Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
        txn.ops = (Norikv__V1__Op *[]){&ops[0], &ops[1]};
        txn.n_ops = 2;
        uint64_t id = test_host_send_message(
            follower, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN_READ, &txn.base);
        test_cluster_run(&cluster, 20);
        cr_expect_eq(test_host_err(follower, id), cases[i].on_follower, "case %zu", i);
    }
    test_cluster_close(&cluster);
}

static uint64_t send_transfer(struct test_cluster *cluster, size_t at, const char *node_id)
{
    Norikv__V1__ShardReplica replica = NORIKV__V1__SHARD_REPLICA__INIT;
    Norikv__V1__ShardReplica *replicas[] = {&replica};
    Norikv__V1__ShardInfo info = NORIKV__V1__SHARD_INFO__INIT;
    replica.node_id = (char *)(uintptr_t)node_id;
    replica.leader = true;
    info.id = TEST_HOST_SHARD;
    info.replicas = replicas;
    info.n_replicas = 1;
    return test_host_send_message(&cluster->hosts[at],
                                  NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER, &info.base);
}

Test(shardhost_replication, transfers_leadership_to_the_requested_node)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 250);
    uint64_t transfer = send_transfer(&cluster, 0, "n2");
    test_cluster_run(&cluster, 50);
    cr_expect_eq(test_host_err(&cluster.hosts[0], transfer), NK_NOT_LEADER);
    cr_expect_str_eq(test_host_reply(&cluster.hosts[0], transfer)->leader_node, "n2");
    cr_expect_eq(test_cluster_leader(&cluster, 0), 2);
    transfer = send_transfer(&cluster, 2, "n2");
    uint64_t unknown = send_transfer(&cluster, 2, "n7");
    test_cluster_run(&cluster, 1);
    cr_expect_eq(test_host_err(&cluster.hosts[2], transfer), NK_OK);
    cr_expect_eq(test_host_err(&cluster.hosts[2], unknown), NK_CONFLICT);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 2);
    test_cluster_close(&cluster);
}

/* A quorum must respond to a heartbeat that was sent after the get arrived. */
Test(shardhost_replication, linearizable_get_confirms_leadership)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    uint64_t get = test_host_send_get(&cluster.hosts[0], "a", "linearizable");
    test_cluster_run(&cluster, 1);
    cr_expect_null(test_host_reply(&cluster.hosts[0], get));
    test_cluster_run(&cluster, 3);
    cr_expect_str_eq(test_host_value(&cluster.hosts[0], get), "1");
    test_cluster_isolate(&cluster, 0, true);
    get = test_host_send_get(&cluster.hosts[0], "a", "linearizable");
    test_cluster_run(&cluster, 500);
    cr_expect_eq(test_host_err(&cluster.hosts[0], get), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_replication, rejects_reads_beyond_max_pending_read_index)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    leader->fake.config.raft.max_pending_read_index = 2;
    leader->fake.config.raft.lease_reads = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);

    /* The later rounds check that completed and canceled reads no longer count toward the limit on
     * pending reads. */
    for (size_t round = 0; round < 3; round++) {
        uint64_t canceled = test_host_send_get(leader, "a", "linearizable");
        uint64_t first = test_host_send_get(leader, "a", "linearizable");
        uint64_t rejected = test_host_send_get(leader, "a", "linearizable");
        uint64_t lease_read = test_host_send_get(leader, "a", "lease");
        test_host_cancel(leader, &canceled, 1);
        uint64_t second = test_host_send_get(leader, "a", "linearizable");
        test_cluster_run(&cluster, 10);
        cr_expect_eq(test_host_err(leader, rejected), NK_BUSY, "round %zu", round);
        cr_expect_not_null(strstr(test_host_reply(leader, rejected)->message, "OVERLOADED"));
        cr_expect_null(test_host_reply(leader, canceled));
        cr_expect_str_eq(test_host_value(leader, first), "1");
        cr_expect_str_eq(test_host_value(leader, second), "1");
        cr_expect_str_eq(test_host_value(leader, lease_read), "1");
    }
    test_cluster_close(&cluster);
}

/* If the leader has no lease, a health probe also needs a read index. The probe must not be
 * rejected, because client load on one shard would then fail the health check of every gateway. */
Test(shardhost_replication, max_pending_read_index_does_not_reject_probes_or_backups)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    leader->fake.config.raft.max_pending_read_index = 1;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_isolate(&cluster, 0, true);
    struct shardhost_replica replica;
    do {
        test_cluster_run(&cluster, 1);
        cr_assert(shardhost_inspect(leader->role, TEST_HOST_SHARD, &replica));
    } while (replica.lease_valid);
    cr_assert(replica.is_leader);
    test_cluster_isolate(&cluster, 0, false);

    uint64_t get = test_host_send_get(leader, "a", "lease");
    uint64_t rejected = test_host_send_get(leader, "a", "lease");
    uint64_t probe = test_host_send(leader, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE,
                                    (struct nk_bytes){0});
    uint64_t read_point = test_host_send(
        leader, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_READ_POINT, (struct nk_bytes){0});
    test_cluster_run(&cluster, 100);
    cr_expect_str_eq(test_host_value(leader, get), "1");
    cr_expect_eq(test_host_err(leader, rejected), NK_BUSY);
    cr_expect_eq(test_host_err(leader, probe), NK_OK);
    cr_expect_eq(test_host_err(leader, read_point), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_replication, recovers_from_lost_frames)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t i = 0; i < 40; i++) {
        char value[24];
        (void)snprintf(value, sizeof value, "%zu", i);
        cluster.cut[i % 3][(i + 1) % 3] = i % 4 == 0;
        cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 1500), "a", value),
                     NK_OK, "put %zu", i);
        cluster.cut[i % 3][(i + 1) % 3] = false;
    }
    test_cluster_run(&cluster, 250);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cr_expect_str_eq(test_cluster_get(&cluster, at, "a", "stale_ok"), "39", "host %zu", at);
    }
    test_cluster_close(&cluster);
}

/* The follower's disk stalls under heavy load, and no entry sent in the meantime may be lost. */
Test(shardhost_replication, a_slow_follower_catches_up)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cluster.disk_stalled[2] = true;
    char key[24];
    for (size_t i = 0; i < 400; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK, "put %zu",
                     i);
    }
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 400);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), test_host_long_value());
    test_cluster_close(&cluster);
}

Test(shardhost_replication, recovers_from_a_full_cluster_restart)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
    }
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_start(&cluster, at);
    }
    size_t leader = test_cluster_leader(&cluster, 1000);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "a", ""), "1");
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    test_cluster_close(&cluster);
}

/* Without a CLOCK command, the next leader might still return the value. */
Test(shardhost_replication, former_leader_redirects_get_of_an_expired_key)
{
    static const struct {
        const char *consistency;
        enum nk_err expected;
    } cases[] = {{"linearizable", NK_NOT_LEADER}, {"", NK_NOT_LEADER}, {"stale_ok", NK_OK}};
    struct test_cluster cluster;
    test_cluster_open(&cluster);

    /* The sweep of the first key postpones the sweep of the second until after the test. */
    (void)test_host_send_put_with_ttl(&cluster.hosts[0], "swept", 50);
    uint64_t put = test_host_send_put_with_ttl(&cluster.hosts[0], "a", 100);
    test_cluster_run(&cluster, 300);
    cr_assert_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    struct test_host *follower = &cluster.hosts[1];
    const struct host *host = follower->role;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__V1__GetRequest message = NORIKV__V1__GET_REQUEST__INIT;
        message.key = test_host_key(follower, "a");
        message.consistency = (char *)(uintptr_t)cases[i].consistency;
        uint8_t packed[64];
        const struct request get = {
            .caller = {.peer = follower->gateway, .id = follower->id_next++},
            .replica = host->by_shard[TEST_HOST_SHARD],
            .op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET,
            .bytes = nk_bytes_of(packed, protobuf_c_message_pack(&message.base, packed)),
            /* Simulate a replica that lost leadership after confirming the read index. */
            .read_index_applied = true,
        };
        get_serve(&get);
        test_cluster_run(&cluster, 1);
        cr_expect_eq(test_host_err(follower, get.caller.id), cases[i].expected, "case %zu", i);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_replication, leader_that_steps_down_redirects_a_get_that_waits_for_a_clock_entry)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];

    /* The sweep of the first key postpones the sweep of the second until after the get. */
    (void)test_host_send_put_with_ttl(leader, "swept", 50);
    uint64_t put = test_host_send_put_with_ttl(leader, "a", 100);
    test_cluster_run(&cluster, 300);
    cr_assert_eq(test_host_err(leader, put), NK_OK);
    test_cluster_isolate(&cluster, 0, true);
    uint64_t get = test_host_send_get(leader, "a", "");
    test_cluster_run(&cluster, 10);
    cr_assert_null(test_host_reply(leader, get), "the get must wait for the CLOCK entry");
    test_cluster_run(&cluster, 900);
    cr_expect_eq(test_host_err(leader, get), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_replication, write_that_a_snapshot_covers_has_an_unknown_outcome)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.config.raft.entry_cache_bytes = 8 * NK_KIB;
    }

    /* The followers receive the write, but the leader does not receive their acknowledgments. */
    cluster.cut[1][0] = cluster.cut[2][0] = true;
    uint64_t put = test_host_send_put(&cluster.hosts[0], "a", "2");
    test_cluster_run(&cluster, 5);
    test_cluster_isolate(&cluster, 0, true);
    test_cluster_run(&cluster, 700);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_assert_neq(leader, 0);
    for (size_t i = 0; i < 12; i++) {
        cr_assert_eq(test_cluster_put(&cluster, leader, "other", test_host_long_value()), NK_OK);
    }
    cr_assert_null(test_host_reply(&cluster.hosts[0], put));
    test_cluster_isolate(&cluster, 0, false);
    test_cluster_run(&cluster, 1000);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "2");
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_TIMEOUT);
    cr_expect_not_null(strstr(test_host_reply(&cluster.hosts[0], put)->message, "snapshot"));
    test_cluster_close(&cluster);
}

/* The followers restart with wall clocks that are an hour ahead, and must take log time from the
 * leader. */
Test(shardhost_replication, log_time_continues_across_failover)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    uint64_t put = test_host_send_put_with_ttl(&cluster.hosts[0], "a", 60000);
    test_cluster_run(&cluster, 5);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    for (size_t at = 1; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].fake.wall_ms += 3600000;
        test_cluster_kill(&cluster, at);
        test_cluster_start(&cluster, at);
        test_cluster_run(&cluster, 600);
    }
    test_cluster_kill(&cluster, 0);
    size_t leader = test_cluster_leader(&cluster, 1000);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "a", ""), "for a while");
    test_cluster_run(&cluster, 60000);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "a", ""), "");
    test_cluster_close(&cluster);
}

/* A leadership transfer delays clients by only two messages and a sync, rather than by an election
 * timeout. */
Test(shardhost_replication, graceful_shutdown_transfers_leadership)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    uint64_t in_progress = test_host_send_put(&cluster.hosts[0], "b", "1");
    shardhost_role_ops.stop(cluster.hosts[0].role);
    cr_expect_not(shardhost_role_ops.stopped(cluster.hosts[0].role));
    uint64_t late = test_host_send_put(&cluster.hosts[0], "a", "late");
    test_cluster_run(&cluster, 10);
    cr_expect_eq(test_host_err(&cluster.hosts[0], in_progress), NK_OK);
    cr_expect_eq(test_host_err(&cluster.hosts[0], late), NK_NOT_LEADER);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_expect_neq(leader, 0);
    const struct host *stopping = cluster.hosts[0].role;
    cr_expect_not(evacuation_is_eligible(cluster.hosts[leader].role, stopping->identity.store));
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    cr_expect_not(shardhost_role_ops.stopped(cluster.hosts[0].role));
    uint64_t later =
        test_host_send_put(&cluster.hosts[0], "a", "from a gateway with a stale route");
    test_cluster_run(&cluster, 100);
    cr_expect_eq(test_host_err(&cluster.hosts[0], later), NK_NOT_LEADER);
    cr_expect(shardhost_role_ops.stopped(cluster.hosts[0].role));
    test_cluster_close(&cluster);
}

/* Stalls the disks of both followers, so that no leader transfer from host 0 can complete. The put
 * that makes them lag expires before the transfer does. */
static void open_with_stalled_followers(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    cluster->disk_stalled[1] = cluster->disk_stalled[2] = true;
    struct test_host *node = &cluster->hosts[0];
    uint32_t timeout_ms = node->timeout_ms;
    node->timeout_ms = 100;
    (void)test_host_send_put(node, "a", "1");
    node->timeout_ms = timeout_ms;
    test_cluster_run(cluster, 5);
}

/* Runs the cluster until the stopping host 0 has stepped down. Returns the time for which the
 * shutdown had requested that tick. */
static uint64_t run_until_step_down(struct test_cluster *cluster)
{
    struct host *host = cluster->hosts[0].role;
    uint64_t due_us = UINT64_MAX;
    while (host->by_shard[TEST_HOST_SHARD]->is_leader) {
        cr_assert_not(shardhost_role_ops.stopped(host));
        due_us = shutdown_next_us(host);
        test_cluster_run(cluster, 1);
    }
    return due_us;
}

/* A write that receives no response would have an unknown outcome. */
Test(shardhost_replication, graceful_shutdown_steps_down_if_the_transfer_fails)
{
    struct test_cluster cluster;
    open_with_stalled_followers(&cluster);
    struct test_host *node = &cluster.hosts[0];
    node->timeout_ms = 10000;
    shardhost_role_ops.stop(node->role);
    uint64_t deferred = test_host_send_put(node, "b", "1");
    uint64_t due_us = run_until_step_down(&cluster);
    cr_expect_leq(due_us, host_now_us(node->role));
    cr_expect_not(shardhost_role_ops.stopped(node->role));

    /* The error depends on whether Raft aborted the transfer first. The gateway retries both. */
    enum nk_err err = test_host_err(node, deferred);
    cr_expect(err == NK_NOT_LEADER || err == NK_UNAVAILABLE);
    uint64_t late = test_host_send_put(node, "b", "2");
    test_cluster_run(&cluster, 101);
    cr_expect_eq(test_host_err(node, late), NK_NOT_LEADER);
    cr_expect(shardhost_role_ops.stopped(node->role));
    test_cluster_close(&cluster);
}

/* Stops host 0 while a proposed put cannot commit, and runs the cluster until one second after the
 * host has stepped down. Returns the ID of the put. */
static uint64_t stop_with_proposed_put(struct test_cluster *cluster)
{
    open_with_stalled_followers(cluster);
    struct test_host *node = &cluster->hosts[0];
    node->timeout_ms = 10000;
    uint64_t put = test_host_send_put(node, "b", "1");
    test_cluster_run(cluster, 5);
    shardhost_role_ops.stop(node->role);
    (void)run_until_step_down(cluster);
    test_cluster_run(cluster, 1000);
    cr_expect_not(shardhost_role_ops.stopped(node->role));
    return put;
}

Test(shardhost_replication, graceful_shutdown_reports_the_outcome_of_proposed_writes)
{
    struct test_cluster cluster;
    uint64_t put = stop_with_proposed_put(&cluster);
    cluster.disk_stalled[1] = cluster.disk_stalled[2] = false;
    (void)test_cluster_leader(&cluster, 1000);
    test_cluster_run(&cluster, 300);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_OK);
    cr_expect(shardhost_role_ops.stopped(cluster.hosts[0].role));
    test_cluster_close(&cluster);
}

Test(shardhost_replication, graceful_shutdown_abandons_writes_that_do_not_commit)
{
    struct test_cluster cluster;
    uint64_t put = stop_with_proposed_put(&cluster);
    test_cluster_run(&cluster, 2000);
    cr_expect_null(test_host_reply(&cluster.hosts[0], put));
    cr_expect(shardhost_role_ops.stopped(cluster.hosts[0].role));
    test_cluster_close(&cluster);
}

/* The process could otherwise exceed its stop timeout while its disk is idle. */
Test(shardhost_replication, late_flush_does_not_prolong_the_wait_for_proposed_writes)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", test_host_long_value()), NK_OK);
    cluster.disk_stalled[1] = cluster.disk_stalled[2] = true;
    struct test_host *node = &cluster.hosts[0];
    node->timeout_ms = 10000;
    (void)test_host_send_put(node, "b", "1");
    test_cluster_run(&cluster, 5);

    /* A shutdown flushes only if the log is large in relation to a segment. */
    node->fake.config.raft.segment_bytes = 4 * NK_KIB;
    struct host *host = node->role;
    uint64_t started_us = host_now_us(host);
    cluster.disk_stalled[0] = true;
    shardhost_role_ops.stop(host);
    test_cluster_run(&cluster, 2000);
    cluster.disk_stalled[0] = false;
    test_cluster_run(&cluster, 900);
    cr_assert_geq(host->slice_succeeded_us, started_us + 2 * NK_US_PER_SEC);
    cr_expect_not(shardhost_role_ops.stopped(host));
    test_cluster_run(&cluster, 300);
    cr_expect(shardhost_role_ops.stopped(host));
    test_cluster_close(&cluster);
}

Test(shardhost_replication, slow_tick_does_not_end_the_redirects_of_a_shutdown)
{
    struct test_cluster cluster;
    open_with_stalled_followers(&cluster);
    struct test_host *node = &cluster.hosts[0];
    shardhost_role_ops.stop(node->role);
    test_cluster_run(&cluster, 50);

    /* A host with a stalled disk receives only one tick per millisecond. */
    cluster.disk_stalled[0] = true;
    (void)run_until_step_down(&cluster);
    cluster.disk_stalled[0] = false;
    fake_env_advance(&node->fake, 200);
    cr_expect_not(shardhost_role_ops.stopped(node->role));
    test_cluster_run(&cluster, 100);
    cr_expect_not(shardhost_role_ops.stopped(node->role));
    test_cluster_run(&cluster, 1);
    cr_expect(shardhost_role_ops.stopped(node->role));
    test_cluster_close(&cluster);
}

/* The process would otherwise exceed its stop timeout and exit with an error. */
Test(shardhost_replication, long_election_timeout_does_not_delay_a_shutdown)
{
    struct test_cluster cluster;
    open_with_stalled_followers(&cluster);
    struct test_host *node = &cluster.hosts[0];
    node->fake.config.raft.election_timeout_max_ms = 60000;
    shardhost_role_ops.stop(node->role);
    test_cluster_run(&cluster, 2000);
    cr_expect(shardhost_role_ops.stopped(node->role));
    test_cluster_close(&cluster);
}

Test(shardhost_replication, stopping_host_steps_down_again_if_it_receives_a_leadership)
{
    struct test_cluster cluster;
    open_with_stalled_followers(&cluster);
    struct host *host = cluster.hosts[0].role;
    shardhost_role_ops.stop(host);
    (void)run_until_step_down(&cluster);
    cluster.disk_stalled[1] = cluster.disk_stalled[2] = false;
    struct host *other = cluster.hosts[test_cluster_leader(&cluster, 5000)].role;
    struct replica *leader = other->by_shard[TEST_HOST_SHARD];
    const struct replica *replica = host->by_shard[TEST_HOST_SHARD];

    /* A real process could still be flushing at this point. */
    test_cluster_run(&cluster, 200);
    cr_assert_eq(replica_transfer_leadership(leader, replica->replica_id), NK_OK);
    test_cluster_run(&cluster, 50);
    cr_expect_not(replica->is_leader);
    cr_expect_not(shardhost_role_ops.stopped(host));
    test_cluster_close(&cluster);
}

/* A new entry arrives during each log write of the stopping follower, so its log would never become
 * idle if it continued to accept entries. */
Test(shardhost_replication, graceful_shutdown_of_a_follower_completes_under_load)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *follower = &cluster.hosts[2];
    cluster.disk_stalled[2] = true;
    shardhost_role_ops.stop(follower->role);
    for (size_t writes = 0; !shardhost_role_ops.stopped(follower->role); writes++) {
        cr_assert_lt(writes, 50);
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
        test_cluster_run(&cluster, 20);
        (void)fake_env_run_jobs(&follower->fake);
        test_host_tick(follower);
    }
    const char *reason;
    cr_expect_eq(test_host_fault(follower, &reason), NK_OK, "%s", reason);

    /* The entries that the follower rejected are sent again after its restart. */
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    cluster.disk_stalled[2] = false;
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 500);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "2");
    test_cluster_close(&cluster);
}

/* A real process can remain in this state for several seconds while it flushes. */
Test(shardhost_replication, stopping_follower_respects_the_staleness_bound)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *follower = &cluster.hosts[2];
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "old"), NK_OK);
    shardhost_role_ops.stop(follower->role);
    test_cluster_run(&cluster, 300);
    cr_assert(shardhost_role_ops.stopped(follower->role));
    for (uint64_t ms = 0; ms < 2 * follower->fake.config.limits.max_staleness_ms; ms++) {
        (void)test_host_send_put(&cluster.hosts[0], "a", "new");
        test_cluster_run(&cluster, 1);
    }
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "bounded_staleness"),
                     nk_err_name(NK_NOT_LEADER));
    test_cluster_close(&cluster);
}

/* The gateway retries NK_UNAVAILABLE, whereas it would return NK_BUSY to the client. */
Test(shardhost_replication, slow_transfer_is_not_reported_as_overload)
{
    struct test_cluster cluster;
    open_with_stalled_followers(&cluster);
    struct test_host *node = &cluster.hosts[0];
    struct replica *replica = ((struct host *)node->role)->by_shard[TEST_HOST_SHARD];
    cr_assert_eq(replica_transfer_leadership(replica, 0), NK_OK);
    node->timeout_ms = 100;
    uint64_t put = test_host_send_put(node, "b", "1");
    test_cluster_run(&cluster, 100);
    cr_expect_eq(test_host_err(node, put), NK_UNAVAILABLE);
    test_cluster_close(&cluster);
}

/* The followers commit the put, but the old leader cannot apply it until its own log has the
 * entry. */
Test(shardhost_replication, stalled_leader_transfers_leadership)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cluster.disk_stalled[0] = true;
    uint64_t put = test_host_send_put(&cluster.hosts[0], "a", "1");
    test_cluster_run(&cluster, 2500);
    cr_expect_null(test_host_reply(&cluster.hosts[0], put));
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_expect_neq(leader, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "a", ""), "1");
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    cluster.disk_stalled[0] = false;
    test_cluster_run(&cluster, 200);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "2");
    test_cluster_close(&cluster);
}

/* The replica's log and vote are intact, so it remains a member and receives a snapshot. */
Test(shardhost_replication, corrupt_leader_steps_down_and_is_repaired)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    const struct host *host = cluster.hosts[0].role;
    struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x.sst", .what = "checksum"};
    replica_quarantine(host->by_shard[TEST_HOST_SHARD], NK_CORRUPT, "reading", &fault);
    cr_expect_eq(host->totals.quarantined_count, 1);
    uint64_t get = test_host_send_get(&cluster.hosts[0], "a", "stale_ok");
    test_cluster_run(&cluster, 1);
    cr_expect_eq(test_host_err(&cluster.hosts[0], get), NK_NOT_LEADER,
                 "the get must be redirected to an intact replica");
    size_t leader = test_cluster_leader(&cluster, 20);
    cr_assert_neq(leader, 0);
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(host->totals.quarantined_count, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "2");
    test_cluster_kill(&cluster, 3 - leader);
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "3"), NK_OK,
                 "the repaired replica must count toward the quorum");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, replica_that_was_waiting_for_a_prefetch_applies_again_after_its_repair)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    const struct host *host = cluster.hosts[1].role;
    struct replica *replica = host->by_shard[TEST_HOST_SHARD];

    /* A prefetch that finds corruption leaves the replica in this state. */
    replica->apply.paused = true;
    struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x.sst", .what = "checksum"};
    replica_quarantine(replica, NK_CORRUPT, "applying an entry", &fault);
    test_cluster_run(&cluster, 500);
    cr_assert_eq(host->totals.quarantined_count, 0);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "2");
    test_cluster_close(&cluster);
}

/* A restarted leader caches only the entries that its tables do not contain. */
Test(shardhost_replication, lagging_follower_receives_a_snapshot)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "first", "1"), NK_OK);
    test_cluster_kill(&cluster, 2);
    char key[24];
    for (size_t i = 0; i < 12; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK);
    }
    test_cluster_kill(&cluster, 0);
    test_cluster_start(&cluster, 0);
    test_cluster_run(&cluster, 1000);
    test_cluster_kill(&cluster, 1);
    test_cluster_start(&cluster, 1);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 1500);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_expect_eq(test_cluster_put(&cluster, leader, "last", "2"), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), test_host_long_value());
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "last", "stale_ok"), "2");
    test_cluster_kill(&cluster, 1 - leader);
    cr_expect_eq(test_cluster_put(&cluster, leader, "last", "3"), NK_OK,
                 "the repaired replica must count toward the quorum");
    test_cluster_close(&cluster);
}

/* Stops host 2 and writes enough that it needs a snapshot. Sets `out_key` to the last key
 * written. */
static void make_follower_lag(struct test_cluster *cluster, char out_key[24])
{
    test_cluster_kill(cluster, 2);
    for (size_t i = 0; i < 12; i++) {
        (void)snprintf(out_key, 24, "k%zu", i);
        cr_assert_eq(test_cluster_put(cluster, 0, out_key, test_host_long_value()), NK_OK);
    }

    /* Restart the other hosts to clear their entry caches. */
    for (size_t at = 0; at < 2; at++) {
        test_cluster_kill(cluster, at);
        test_cluster_start(cluster, at);
        test_cluster_run(cluster, 1500);
    }
}

/* A leader releases a checkpoint when another follower needs a newer one. That follower may
 * disappear before the new checkpoint is created. */
Test(shardhost_replication, withdraws_a_released_checkpoint)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    char key[24];
    make_follower_lag(&cluster, key);
    struct host *leader = cluster.hosts[test_cluster_leader(&cluster, 0)].role;
    struct replica *replica = leader->by_shard[TEST_HOST_SHARD];
    test_cluster_start(&cluster, 2);
    for (size_t ms = 0; replica->last_step.offered_snapshot == NULL; ms++) {
        cr_assert_lt(ms, 2000);
        test_cluster_run(&cluster, 1);
    }
    snapshot_source_close_replica(replica);
    test_cluster_run(&cluster, 3000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), test_host_long_value());
    test_cluster_close(&cluster);
}

static void corrupt_file(struct test_cluster *cluster, size_t at, const char *path)
{
    struct nk_buf bytes = {0};
    sim_fs_read(cluster->hosts[at].fake.fs, path, &bytes);
    cr_assert_gt(bytes.size, 0);
    for (size_t i = 0; i < bytes.size; i++) {
        sim_fs_flip_bits(cluster->hosts[at].fake.fs, path, i, 1);
    }
    nk_buf_deinit(&bytes);
}

Test(shardhost_replication, repairs_tables_that_are_corrupt_at_startup)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    char key[24];
    for (size_t i = 0; i < 12; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK);
    }
    test_cluster_kill(&cluster, 2);
    corrupt_file(&cluster, 2, "lsm/shard-3/manifest");
    test_cluster_start(&cluster, 2);
    const struct host *host = cluster.hosts[2].role;
    cr_expect_eq(host->totals.quarantined_count, 1);
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(host->totals.quarantined_count, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "k0", "stale_ok"), test_host_long_value());
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), test_host_long_value());
    size_t leader = test_cluster_leader(&cluster, 0);
    test_cluster_kill(&cluster, 1 - leader);
    cr_expect_eq(test_cluster_put(&cluster, leader, "last", "1"), NK_OK,
                 "the repaired replica must count toward the quorum");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, leader_verifies_a_table_that_arrived_corrupt)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);

    /* Wait for the first scrub to finish. */
    test_cluster_run(&cluster, 1000);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    const struct host *leader = cluster.hosts[0].role;
    const struct host *follower = cluster.hosts[2].role;
    lsm_request_flush(leader->by_shard[TEST_HOST_SHARD]->db);
    test_cluster_run(&cluster, 200);
    corrupt_file(&cluster, 0, "lsm/shard-3/0000000001.sst");
    struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x.sst", .what = "checksum"};
    replica_quarantine(follower->by_shard[TEST_HOST_SHARD], NK_CORRUPT, "reading", &fault);
    test_cluster_run(&cluster, 6000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "1");
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, leadership_does_not_flap_between_corrupt_replicas)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 1000);
    test_cluster_kill(&cluster, 2);
    struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x.sst", .what = "checksum"};
    struct replica *replica;
    for (size_t at = 0; at < 2; at++) {
        replica = ((struct host *)cluster.hosts[at].role)->by_shard[TEST_HOST_SHARD];
        replica_quarantine(replica, NK_CORRUPT, "reading", &fault);
    }
    test_cluster_run(&cluster, 5000);
    cr_expect_lt(replica->term, 20);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 8000);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

/* Simulates the loss of the segment that held all records of the replica. */
Test(shardhost_replication, replaces_a_member_whose_replica_is_missing)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 1000);
    raftlog_forget(((struct host *)cluster.hosts[2].role)->log, TEST_HOST_SHARD);
    test_cluster_run(&cluster, 10);
    test_cluster_kill(&cluster, 2);
    test_cluster_start(&cluster, 2);
    cr_assert_null(((struct host *)cluster.hosts[2].role)->by_shard[TEST_HOST_SHARD]);
    test_cluster_run(&cluster, 5000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

static void remove_tables(const struct fake_env *fake)
{
    struct nk_buf names = {0};
    sim_fs_list(fake->fs, "lsm/shard-3", &names);
    nk_buf_append_u8(&names, '\0');
    for (char *at = strtok((char *)names.data, "\n"); at != NULL; at = strtok(NULL, "\n")) {
        char path[128];
        (void)snprintf(path, sizeof path, "lsm/shard-3/%s", at);
        cr_assert_eq(nk_fs_remove(&fake->env.fs, path), NK_OK);
    }
    nk_buf_deinit(&names);
}

/* A crash during a repair leaves an empty tree, which every later start must recognize. */
Test(shardhost_replication, interrupted_repair_resumes_after_restart)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_kill(&cluster, 2);
    cluster.hosts[2].fake.config.raft.segment_bytes = 64 * NK_KIB;
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 500);
    char key[24];
    for (size_t i = 0; i < 100; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK);
    }
    test_cluster_run(&cluster, 100);
    cr_assert(!sim_fs_exists(cluster.hosts[2].fake.fs, "raft/0000000000000001.log"));
    test_cluster_kill(&cluster, 2);
    remove_tables(&cluster.hosts[2].fake);
    for (size_t start = 0; start < 2; start++) {
        test_cluster_start(&cluster, 2);
        const struct host *started = cluster.hosts[2].role;
        cr_expect_eq(started->totals.quarantined_count, 1);
        cr_assert_not_null(started->by_shard[TEST_HOST_SHARD]->raft,
                           "the replica must still be able to vote");
        if (start == 0) {
            test_cluster_kill(&cluster, 2);
        }
    }
    const struct host *host = cluster.hosts[2].role;
    const struct replica *replica = host->by_shard[TEST_HOST_SHARD];
    cluster.disk_stalled[2] = true;
    for (size_t ms = 0; ms < 3000 && replica->db == NULL; ms++) {
        (void)fake_env_run_jobs(&cluster.hosts[2].fake);
        test_cluster_run(&cluster, 1);
    }
    cr_assert_not_null(replica->db);
    cr_assert_null(replica->kv);

    /* Run a metrics update while the replica has a tree but no state machine. */
    test_cluster_run(&cluster, 1100);
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(host->totals.quarantined_count, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "k0", "stale_ok"), test_host_long_value());
    test_cluster_kill(&cluster, 1);
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 1000), "last", "2"),
                 NK_OK, "the repaired replica must count toward the quorum");
    test_cluster_close(&cluster);
}

static enum nk_err configure(struct test_cluster *cluster, enum raft_membership others)
{
    struct host *host = cluster->hosts[0].role;
    struct raft_configuration wanted = {.count = TEST_CLUSTER_HOSTS};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        struct raft_member member = {at + 1, 100 + at, RAFT_NO_MEMBER,
                                     at == 0 ? RAFT_VOTER : others};
        wanted.members[at] = member;
    }
    return replica_configure(host->by_shard[cluster->hosts[0].shard], &wanted);
}

/* The new replicas are added as learners, receive a snapshot, and are then promoted. */
Test(shardhost_replication, up_replicates_a_single_member_group)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].shard = 5;
    }
    const struct raft_configuration first = {.members = {{1, 100, RAFT_VOTER, RAFT_VOTER}},
                                             .count = 1};
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster.hosts[0].role, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    test_cluster_run(&cluster, 5);
    char key[24];
    for (size_t i = 0; i < 10; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK);
    }

    /* Let the leader flush most entries and drop them from its cache. */
    test_cluster_run(&cluster, 300);
    cr_assert_eq(configure(&cluster, RAFT_LEARNER), NK_OK);
    test_cluster_run(&cluster, 500);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, key, "stale_ok"), test_host_long_value());
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "k0", "stale_ok"), test_host_long_value());
    cr_assert_eq(configure(&cluster, RAFT_VOTER), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(test_cluster_put(&cluster, 0, "last", "1"), NK_OK);
    test_cluster_kill(&cluster, 0);
    size_t leader = test_cluster_leader(&cluster, 1000);
    cr_expect_str_eq(test_cluster_get(&cluster, leader, "last", ""), "1");
    cr_expect_eq(test_cluster_put(&cluster, leader, "last", "2"), NK_OK);

    /* This replica's log starts with a single-member configuration. */
    corrupt_file(&cluster, 0, "lsm/shard-5/manifest");
    test_cluster_start(&cluster, 0);
    test_cluster_run(&cluster, 1500);
    const struct host *host = cluster.hosts[0].role;
    cr_expect_eq(host->totals.quarantined_count, 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "last", "stale_ok"), "2");
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "k0", "stale_ok"), test_host_long_value());
    test_cluster_close(&cluster);
}

static void record_any_name(void *visitor, const char *name)
{
    *(bool *)visitor |= name[0] != '\0';
}

static bool has_tables(const struct test_host *node, const char *directory)
{
    bool any = false;
    enum nk_err err = nk_fs_list(&node->fake.env.fs, directory, record_any_name, &any);
    return err == NK_OK && any;
}

/* The replica is removed while its host is down, and learns of the removal from the leader. */
Test(shardhost_replication, removed_replica_is_deleted_and_its_successor_has_a_new_id)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t i = 0; i < 10; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "k%zu", i);
        cr_assert_eq(test_cluster_put(&cluster, 0, key, test_host_long_value()), NK_OK);
    }
    test_cluster_run(&cluster, 300);
    cr_assert(has_tables(&cluster.hosts[2], "lsm/shard-3"));
    test_cluster_kill(&cluster, 2);
    struct host *leader = cluster.hosts[0].role;
    struct replica *replica = leader->by_shard[TEST_HOST_SHARD];
    struct raft_configuration wanted = *raft_current_configuration(replica->raft);
    raft_id removed = wanted.members[2].id;
    wanted.count = 2;
    cr_assert_eq(replica_configure(replica, &wanted), NK_OK);
    test_cluster_run(&cluster, 300);
    test_cluster_start(&cluster, 2);
    const struct host *host = cluster.hosts[2].role;
    for (size_t ms = 0; ms < 1500 && host->by_shard[TEST_HOST_SHARD] != NULL; ms++) {
        test_cluster_run(&cluster, 1);
    }
    cr_assert_null(host->by_shard[TEST_HOST_SHARD]);
    cr_expect_not(has_tables(&cluster.hosts[2], "lsm/shard-3"));

    /* The leader adds a third replica again. */
    test_cluster_run(&cluster, 2000);
    cr_assert_not_null(host->by_shard[TEST_HOST_SHARD]);
    cr_expect_gt(host->by_shard[TEST_HOST_SHARD]->replica_id, removed);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "k9", "stale_ok"), test_host_long_value());
    test_cluster_close(&cluster);
}

/* A new leader would create its own checkpoint, and the learner would have to start over. */
Test(shardhost_replication, group_with_a_lagging_learner_keeps_its_leader)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    const struct raft_configuration first = {
        .members = {{1, 100, RAFT_VOTER, RAFT_VOTER},
                    {2, 101, RAFT_VOTER, RAFT_VOTER},
                    {3, 102, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 3,
    };
    test_cluster_kill(&cluster, 2);
    struct replica *with_learner;
    cr_assert_eq(lifecycle_create_replica(cluster.hosts[0].role, 5, 1, &first, &with_learner),
                 NK_OK);
    replica_campaign(with_learner);
    test_cluster_run(&cluster, 100);
    const struct host *host = cluster.hosts[0].role;
    cr_assert(with_learner->is_leader);
    cr_assert(host->by_shard[TEST_HOST_SHARD]->is_leader);
    test_cluster_run(&cluster, 3000);
    cr_expect_not(host->by_shard[TEST_HOST_SHARD]->is_leader,
                  "the other leader must have been rebalanced");
    cr_expect(with_learner->is_leader);
    test_cluster_close(&cluster);
}

static struct replica *create_group_with_learner(struct test_cluster *cluster, uint32_t number,
                                                 size_t learner)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].shard = number;
    }
    struct host *host = cluster->hosts[0].role;
    const struct raft_configuration first = {
        .members = {{1, 100, RAFT_VOTER, RAFT_VOTER},
                    {2, 100 + learner, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 2,
    };
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(host, number, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    cr_assert_eq(test_cluster_put(cluster, 0, "a", "1"), NK_OK);
    return replica;
}

Test(shardhost_replication, empty_replica_rejects_stale_reads)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cluster.disk_stalled[1] = true;
    (void)create_group_with_learner(&cluster, 5, 1);
    test_cluster_run(&cluster, 50);
    uint64_t get = test_host_send_get(&cluster.hosts[1], "a", "stale_ok");
    test_cluster_run(&cluster, 50);
    cr_expect_eq(test_host_err(&cluster.hosts[1], get), NK_NOT_LEADER);
    cluster.disk_stalled[1] = false;
    test_cluster_run(&cluster, 200);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

Test(shardhost_replication, lost_learner_does_not_block_up_replication)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_kill(&cluster, 2);
    struct replica *replica = create_group_with_learner(&cluster, 5, 2);
    test_cluster_gossip_subset(&cluster.hosts[0], 2, "");
    test_cluster_run(&cluster, 3000);
    const struct raft_configuration *now = raft_current_configuration(replica->raft);
    cr_expect_eq(now->count, 3);
    cr_expect_str_eq(test_cluster_get(&cluster, 1, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

static void set_replication_factor_to_one(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 1;
}

Test(shardhost_replication, removes_surplus_learner_before_it_catches_up)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_change_registry(&cluster, set_replication_factor_to_one);
    cluster.disk_stalled[2] = true;
    const struct replica *replica = create_group_with_learner(&cluster, 5, 2);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(raft_current_configuration(replica->raft)->count, 2,
                 "a new leader must not remove members immediately");
    test_cluster_run(&cluster, 7000);
    cr_expect_eq(raft_current_configuration(replica->raft)->count, 1);
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 100);
    test_cluster_close(&cluster);
}

/* The ID of an added replica must exceed every existing ID, even a very high one, because a store
 * accepts only increasing replica IDs. */
Test(shardhost_replication, added_replica_id_exceeds_a_high_existing_id)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster.hosts[at].shard = 5;
    }
    const raft_id earlier = 65536 + (UINT64_MAX >> 24);
    const struct raft_configuration first = {
        .members = {{1, 100, RAFT_VOTER, RAFT_VOTER},
                    {2, 101, RAFT_VOTER, RAFT_VOTER},
                    {earlier, 102, RAFT_VOTER, RAFT_VOTER}},
        .count = 3,
    };
    struct host *host = cluster.hosts[0].role;
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(host, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 100);
    struct raft_configuration wanted = *raft_current_configuration(replica->raft);
    wanted.count = 2;
    cr_assert_eq(replica_configure(replica, &wanted), NK_OK);
    test_cluster_run(&cluster, 300);

    /* Trigger a repair check, as a gossip update would. */
    group_review_wake_now(host);
    test_cluster_run(&cluster, 3000);
    const struct host *other = cluster.hosts[2].role;
    cr_assert_not_null(other->by_shard[5]);
    cr_expect_gt(other->by_shard[5]->replica_id, earlier);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

/* Simulates unapplied entries in the host's other groups. */
static void add_unapplied_bytes(struct test_cluster *cluster, size_t at, int64_t bytes)
{
    struct host *host = cluster->hosts[at].role;
    host->totals.entry_bytes = (size_t)((int64_t)host->totals.entry_bytes + bytes);
}

static raft_index last_index_of(struct test_cluster *cluster, size_t at)
{
    const struct host *host = cluster->hosts[at].role;
    struct raft_status status;
    raft_get_status(host->by_shard[TEST_HOST_SHARD]->raft, 0, &status);
    return status.last;
}

Test(shardhost_replication, follower_respects_the_host_memory_limit)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "0"), NK_OK);
    cluster.disk_stalled[2] = true;
    add_unapplied_bytes(&cluster, 2, NK_SHARDHOST_BYTES_MAX / 2);
    raft_index before = last_index_of(&cluster, 2);
    for (size_t i = 0; i < 50; i++) {
        cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    }
    cr_expect_lt(last_index_of(&cluster, 2), before + 10);
    cluster.disk_stalled[2] = false;
    add_unapplied_bytes(&cluster, 2, -(int64_t)(NK_SHARDHOST_BYTES_MAX / 2));
    test_cluster_run(&cluster, 500);
    cr_expect_eq(last_index_of(&cluster, 2), last_index_of(&cluster, 0));
    test_cluster_close(&cluster);
}

Test(shardhost_replication, follower_memory_limit_does_not_block_proposals)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cluster.disk_stalled[0] = true;
    uint64_t first = test_host_send_put(&cluster.hosts[0], "a", "1");
    add_unapplied_bytes(&cluster, 0, NK_SHARDHOST_BYTES_MAX / 2);

    /* Wait for the followers' responses. */
    test_cluster_run(&cluster, 10);
    uint64_t second = test_host_send_put(&cluster.hosts[0], "a", "2");
    test_cluster_run(&cluster, 10);
    cluster.disk_stalled[0] = false;
    test_cluster_run(&cluster, 50);
    cr_expect_eq(test_host_err(&cluster.hosts[0], first), NK_OK);
    cr_expect_eq(test_host_err(&cluster.hosts[0], second), NK_OK);
    add_unapplied_bytes(&cluster, 0, -(int64_t)(NK_SHARDHOST_BYTES_MAX / 2));
    test_cluster_close(&cluster);
}

Test(shardhost_replication, does_not_poll_appends_for_a_dead_node)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 700), "a", "1"), NK_OK);
    test_cluster_run(&cluster, 10);
    for (size_t at = 0; at < 2; at++) {
        const struct host *host = cluster.hosts[at].role;
        cr_expect(work_queue_is_empty(host, WORK_SEND));
    }
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 300);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "1");
    test_cluster_close(&cluster);
}

/* Gossip reports no leaders here, so the hosts must rely on each other's heartbeats. */
Test(shardhost_replication, leaders_are_balanced_again_after_a_partition)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *first = cluster.hosts[0].role;
    struct raft_configuration members =
        *raft_current_configuration(first->by_shard[TEST_HOST_SHARD]->raft);
    for (uint32_t id = 4; id < 15; id++) {
        struct replica *replica;
        cr_assert_eq(lifecycle_create_replica(first, id, 1, &members, &replica), NK_OK);
        replica_campaign(replica);
    }
    test_cluster_run(&cluster, 3000);
    cluster.cut[1][2] = cluster.cut[2][1] = true;
    test_cluster_run(&cluster, 8000);
    cr_assert_eq(first->totals.leader_count, 12, "only the first host reaches both others");
    cluster.cut[1][2] = cluster.cut[2][1] = false;
    test_cluster_run(&cluster, 36000);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        const struct host *host = cluster.hosts[at].role;
        cr_expect_eq(host->totals.leader_count, 4, "host %zu leads %zu", at,
                     host->totals.leader_count);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_replication, leaders_do_not_return_to_a_host_that_keeps_crashing)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *first = cluster.hosts[0].role;
    struct raft_configuration members =
        *raft_current_configuration(first->by_shard[TEST_HOST_SHARD]->raft);
    for (uint32_t id = 4; id < 15; id++) {
        struct replica *replica;
        cr_assert_eq(lifecycle_create_replica(first, id, 1, &members, &replica), NK_OK);
        replica_campaign(replica);
    }
    test_cluster_run(&cluster, 3000);
    for (size_t crashes = 1; crashes <= 3; crashes++) {
        test_cluster_kill(&cluster, 2);
        test_cluster_run(&cluster, 2000);
        test_cluster_start(&cluster, 2);
        test_cluster_run(&cluster, 38000);
        const struct host *crashed = cluster.hosts[2].role;
        cr_expect_eq(crashed->totals.leader_count, crashes == 1 ? 4 : 0, "after %zu", crashes);
    }
    test_cluster_run(&cluster, 45000);
    cr_expect_eq(((struct host *)cluster.hosts[2].role)->totals.leader_count, 4);
    test_cluster_close(&cluster);
}

/* The first connection cannot be opened, and the second one drops frames for a while. */
Test(shardhost_replication, snapshot_fetch_survives_link_failures)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    char key[24];
    make_follower_lag(&cluster, key);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 5);
    struct test_host *behind = &cluster.hosts[2];
    fake_env_fail_from(&behind->fake, FAKE_ENV_NET_OPEN, 1, NK_BUSY);
    test_cluster_run(&cluster, 1000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), "");
    fake_env_clear_fault(&behind->fake, FAKE_ENV_NET_OPEN);
    test_cluster_isolate(&cluster, 2, true);
    test_cluster_run(&cluster, 4000);
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, 6000);
    cr_expect_str_eq(test_cluster_get(&cluster, 2, key, "stale_ok"), test_host_long_value());
    test_cluster_close(&cluster);
}

Test(shardhost_replication, writes_peer_addresses_off_the_event_loop)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    const struct fake_env *fake = &cluster.hosts[0].fake;
    const struct nk_meta *meta = &fake->env.meta;
    cluster.gossip_is_down = true;

    /* Isolate the host, because frames from peers would make it write their histories to the
     * metadata store. */
    test_cluster_isolate(&cluster, 0, true);
    test_cluster_kill(&cluster, 0);
    cr_assert_eq(meta->ops->remove(meta->ctx, nk_bytes_of_string("stores")), NK_OK);
    test_cluster_start(&cluster, 0);
    test_cluster_run(&cluster, 5);
    uint64_t all = fake->calls[FAKE_ENV_META_PUT];
    uint64_t loop_calls = fake->loop_calls[FAKE_ENV_META_PUT];
    test_cluster_gossip_subset(&cluster.hosts[0], 2, "");
    test_cluster_run(&cluster, 5);
    cr_expect_eq(fake->calls[FAKE_ENV_META_PUT], all + 1);
    cr_expect_eq(fake->loop_calls[FAKE_ENV_META_PUT], loop_calls);
    test_cluster_close(&cluster);
}

Test(shardhost_replication, a_restart_does_not_need_gossip)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cluster.gossip_is_down = true;
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_kill(&cluster, at);
    }
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_start(&cluster, at);
    }
    size_t leader = test_cluster_leader(&cluster, 1500);
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "1"), NK_OK);
    test_cluster_close(&cluster);
}

static size_t frames_in_a_second(struct test_cluster *cluster)
{
    test_cluster_run(cluster, 500);
    size_t before = cluster->frame_count;
    test_cluster_run(cluster, 1000);
    return cluster->frame_count - before;
}

/* Heartbeats are exchanged per host, not per group. */
Test(shardhost_replication, idle_groups_send_nothing)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    size_t with_one = frames_in_a_second(&cluster);
    cr_expect_leq(with_one, 3 * 2 * 2 * 11,
                  "expected about ten heartbeats and replies for each pair of hosts");
    struct raft_configuration first = {.count = TEST_CLUSTER_HOSTS};
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        first.members[at] = (struct raft_member){at + 1, 100 + at, RAFT_VOTER, RAFT_VOTER};
    }
    for (uint32_t id = 4; id < 16; id++) {
        struct replica *replica;
        cr_assert_eq(
            lifecycle_create_replica(cluster.hosts[id % 3].role, id, id % 3 + 1, &first, &replica),
            NK_OK);
        replica_campaign(replica);
    }
    cr_expect_leq(frames_in_a_second(&cluster), with_one + 2);
    const struct host *host = cluster.hosts[0].role;
    cr_expect_eq(host->by_shard[15]->term, 1, "unexpected election in term %llu",
                 (unsigned long long)host->by_shard[15]->term);
    test_cluster_close(&cluster);
}

/* ---- Randomized faults ---- */

#define KEYS 60

struct written {
    uint64_t put;

    /* The host that received the put. */
    size_t at;
    uint64_t incarnation;
    bool acknowledged;
};

static void inject_random_fault(struct test_cluster *cluster, struct nk_prng *prng)
{
    size_t at = nk_prng_below(prng, TEST_CLUSTER_HOSTS);
    size_t other = nk_prng_below(prng, TEST_CLUSTER_HOSTS);
    switch (nk_prng_below(prng, 12)) {
    case 0:
        if (cluster->running[at]) {
            test_cluster_kill(cluster, at);
        }
        break;
    case 1:
    case 2:
        cluster->cut[at][other] = true;
        break;
    case 3:
        test_cluster_isolate(cluster, at, true);
        break;
    case 4:
        cluster->disk_stalled[at] = true;
        break;
    case 5:
    case 6:
        cluster->disk_stalled[at] = false;
        break;
    case 7:
    case 8:
        test_cluster_isolate(cluster, at, false);
        break;
    default:
        if (!cluster->running[at]) {
            test_cluster_start(cluster, at);
        }
    }
}

static void collect_acknowledgments(struct test_cluster *cluster, struct written *written,
                                    size_t count)
{
    for (size_t i = 0; i < count; i++) {
        struct test_host *node = &cluster->hosts[written[i].at];
        if (!written[i].acknowledged && cluster->running[written[i].at] &&
            node->incarnation == written[i].incarnation) {
            const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, written[i].put);
            written[i].acknowledged = reply != NULL && reply->err == NK_OK;
        }
    }
}

/* Returns a host that considers itself the leader, or a random host if there is no such host. */
static size_t choose_host(const struct test_cluster *cluster, struct nk_prng *prng)
{
    size_t chosen = nk_prng_below(prng, TEST_CLUSTER_HOSTS);
    for (size_t i = 0; i < TEST_CLUSTER_HOSTS; i++) {
        size_t at = (chosen + i) % TEST_CLUSTER_HOSTS;
        const struct host *host = cluster->hosts[at].role;
        if (cluster->running[at] && host->by_shard[TEST_HOST_SHARD] != NULL &&
            host->by_shard[TEST_HOST_SHARD]->is_leader) {
            return at;
        }
    }
    return chosen;
}

static const char *value_of(size_t index, const char *key)
{
    return index % 8 == 0 ? test_host_long_value() : key;
}

/* Reads a key from the current leader. The leader can change after the faults have stopped, because
 * a host that has been degraded transfers its leadership. */
static const char *get_from_leader(struct test_cluster *cluster, const char *key)
{
    const char *value = test_cluster_get(cluster, test_cluster_leader(cluster, 1000), key, "");
    if (strcmp(value, nk_err_name(NK_NOT_LEADER)) == 0) {
        value = test_cluster_get(cluster, test_cluster_leader(cluster, 1000), key, "");
    }
    return value;
}

static void run_seed(uint64_t seed)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct nk_prng prng;
    nk_prng_init(&prng, seed);
    struct written written[KEYS] = {0};
    char key[24];
    for (size_t i = 0; i < KEYS; i++) {
        if (nk_prng_below(&prng, 3) == 0) {
            inject_random_fault(&cluster, &prng);
        }
        written[i].at = choose_host(&cluster, &prng);
        struct test_host *node = &cluster.hosts[written[i].at];
        (void)snprintf(key, sizeof key, "k%zu", i);
        if (cluster.running[written[i].at]) {
            written[i].incarnation = node->incarnation;
            written[i].put = test_host_send_put(node, key, value_of(i, key));
        }
        test_cluster_run(&cluster, nk_prng_below(&prng, 100));
        collect_acknowledgments(&cluster, written, KEYS);
    }
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_isolate(&cluster, at, false);
        cluster.disk_stalled[at] = false;
        if (!cluster.running[at]) {
            test_cluster_start(&cluster, at);
        }
    }
    test_cluster_run(&cluster, 3000);
    collect_acknowledgments(&cluster, written, KEYS);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_assert_eq(test_cluster_put(&cluster, leader, "last", "1"), NK_OK, "seed %llu",
                 (unsigned long long)seed);
    test_cluster_run(&cluster, 200);
    for (size_t i = 0; i < KEYS; i++) {
        (void)snprintf(key, sizeof key, "k%zu", i);
        const char *value = get_from_leader(&cluster, key);
        if (written[i].acknowledged || value[0] != '\0') {
            cr_assert_str_eq(value, value_of(i, key), "seed %llu: a get of %s returned \"%.32s\"",
                             (unsigned long long)seed, key, value);
        }
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            cr_assert_str_eq(test_cluster_get(&cluster, at, key, "stale_ok"), value,
                             "seed %llu: %s at %zu", (unsigned long long)seed, key, at);
        }
    }
    test_cluster_close(&cluster);
}

/* To replay a failure, set NK_FIRST_SEED to the seed in its message. */
Test(shardhost_replication, acknowledged_puts_survive_random_faults, .timeout = 600)
{
    const char *first = getenv("NK_FIRST_SEED");
    uint64_t seed = first != NULL ? strtoull(first, NULL, 10) : 1;
    const char *long_run = getenv("NK_LONG");
    size_t seed_count = long_run != NULL && strcmp(long_run, "1") == 0 ? 500 : 20;
    for (size_t i = 0; i < seed_count; i++) {
        run_seed(seed + i);
    }
}
