/* Tests which reads a leader confirms with a quorum, and how they share the heartbeats. A leader
 * that has just been isolated still has its lease, like one whose clock has been stopped. */

#include <criterion/criterion.h>

#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

TestSuite(shardhost_read, .timeout = 120);

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_##name

static uint64_t send_write(struct test_host *node, write_message *request)
{
    request->keyspace = test_host_key(node, "default");
    return test_host_send_message(node, OP(WRITE), &request->base);
}

static uint64_t send_read(struct test_host *node, read_message *request)
{
    request->keyspace = test_host_key(node, "default");
    bool is_poll = request->query_case == KEYSPACE_QUERY(EVENTS);
    return test_host_send_message(node, is_poll ? OP(POLL) : OP(READ), &request->base);
}

static uint64_t send_renewal(struct test_host *node)
{
    return send_write(node, test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), 1));
}

/* Requests a later page of a range that is read at `revision`. */
static uint64_t send_page(struct test_host *node, int64_t revision)
{
    Norikv__Internal__V1__KeyspacePosition position = NORIKV__INTERNAL__V1__KEYSPACE_POSITION__INIT;
    position.revision = revision + 1;
    read_message *request = test_read_txn(TEST_OPS({.get = "k"}));
    request->txn->ops[0]->position = &position;
    return send_read(node, request);
}

static const char *keyspace_response(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK);
    return test_keyspace_format(
        test_keyspace_unpack(nk_bytes_of_binary(test_host_reply(node, id)->response)));
}

/* Stores a native key, and a keyspace with a lease and revision 2. Returns the leader, shortly
 * after the periodic heartbeats. */
static struct test_host *open_cluster(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    struct test_host *leader = &cluster->hosts[0];
    cr_assert_eq(test_cluster_put(cluster, 0, "a", "1"), NK_OK);
    (void)send_write(leader, test_write_grant(1, 60));
    (void)send_write(leader, test_write_txn(TEST_OPS({.put = "k", .value = "v"})));
    test_cluster_run(cluster, 500);
    for (size_t frame_count = cluster->frame_count; cluster->frame_count == frame_count;) {
        test_cluster_run(cluster, 1);
    }
    test_cluster_run(cluster, 20);
    return leader;
}

Test(shardhost_read, default_reads_and_renewals_trust_the_lease_only_if_that_is_enabled)
{
    for (int is_enabled = 0; is_enabled < 2; is_enabled++) {
        static struct test_cluster cluster;
        struct test_host *leader = open_cluster(&cluster);
        leader->fake.config.raft.lease_reads = is_enabled;
        test_cluster_isolate(&cluster, 0, true);
        uint64_t defaults[] = {
            test_host_send_get(leader, "a", ""),
            test_host_send_get(leader, "a", "lease"),
            send_read(leader, test_read_txn(TEST_OPS({.get = "k"}))),
            send_read(leader, test_read_txn(TEST_OPS({.get = "k", .revision = 2}))),
            send_read(leader, test_read_lease(1)),
            send_read(leader, test_read_status()),
            send_renewal(leader),
        };
        uint64_t linearizable = test_host_send_get(leader, "a", "linearizable");
        uint64_t bounded = test_host_send_get(leader, "a", "bounded_staleness");
        test_cluster_run(&cluster, 900);
        for (size_t i = 0; i < NK_COUNT_OF(defaults); i++) {
            cr_expect_eq(test_host_err(leader, defaults[i]), is_enabled ? NK_OK : NK_NOT_LEADER,
                         "request %zu", i);
        }
        cr_expect_eq(test_host_err(leader, linearizable), NK_NOT_LEADER);
        cr_expect_str_eq(test_host_value(leader, bounded), "1");
        test_cluster_close(&cluster);
    }
}

Test(shardhost_read, later_pages_and_polls_need_a_quorum_only_beyond_the_applied_history)
{
    static struct test_cluster cluster;
    struct test_host *leader = open_cluster(&cluster);
    test_cluster_isolate(&cluster, 0, true);
    uint64_t page = send_page(leader, 2);
    uint64_t poll = send_read(leader, test_read_events(2, 0));
    uint64_t future_page = send_page(leader, 3);
    uint64_t future_poll = send_read(leader, test_read_events(4, 0));
    test_cluster_run(&cluster, 900);
    cr_expect_str_eq(keyspace_response(leader, page), "2: [k=v@2]");
    cr_expect_not_null(strstr(keyspace_response(leader, poll), "k=v@2"));
    cr_expect_eq(test_host_err(leader, future_page), NK_NOT_LEADER);
    cr_expect_eq(test_host_err(leader, future_poll), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_read, concurrent_reads_share_one_heartbeat_to_one_follower)
{
    static struct test_cluster cluster;
    struct test_host *leader = open_cluster(&cluster);
    size_t frame_count = cluster.frame_count;
    uint64_t gets[50];
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        gets[i] = test_host_send_get(leader, "a", "");
    }
    test_cluster_run(&cluster, 4);
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        cr_expect_str_eq(test_host_value(leader, gets[i]), "1");
    }
    cr_expect_eq(cluster.frame_count - frame_count, 2);
    test_cluster_close(&cluster);
}

/* The follower has responded to the first heartbeat when the second get arrives. */
Test(shardhost_read, a_read_does_not_use_a_heartbeat_that_was_sent_before_it_arrived)
{
    static struct test_cluster cluster;
    struct test_host *leader = open_cluster(&cluster);
    uint64_t first = test_host_send_get(leader, "a", "");
    test_cluster_run(&cluster, 2);
    cr_assert_null(test_host_reply(leader, first));
    cluster.cut[0][1] = cluster.cut[0][2] = true;
    uint64_t second = test_host_send_get(leader, "a", "");
    test_cluster_run(&cluster, 1500);
    cr_expect_str_eq(test_host_value(leader, first), "1");
    cr_expect_eq(test_host_err(leader, second), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_read, a_silent_follower_delays_one_read_by_at_most_a_heartbeat_interval)
{
    for (size_t silent = 1; silent < TEST_CLUSTER_HOSTS; silent++) {
        static struct test_cluster cluster;
        struct test_host *leader = open_cluster(&cluster);
        test_cluster_isolate(&cluster, silent, true);
        for (size_t i = 0; i < 20; i++) {
            uint64_t get = test_host_send_get(leader, "a", "");
            test_cluster_run(&cluster, 4 + (i == 0 ? leader->fake.config.raft.heartbeat_ms : 0));
            cr_assert_str_eq(test_host_value(leader, get), "1");
        }
        test_cluster_close(&cluster);
    }
}

/* The followers commit the put, but the leader cannot apply it until its own disk has synced. */
Test(shardhost_read, a_renewal_does_not_wait_for_committed_entries)
{
    static struct test_cluster cluster;
    struct test_host *leader = open_cluster(&cluster);
    cluster.disk_stalled[0] = true;
    (void)send_write(leader, test_write_txn(TEST_OPS({.put = "k", .value = "w"})));
    test_cluster_run(&cluster, 20);
    uint64_t get = test_host_send_get(leader, "a", "");
    uint64_t renewal = send_renewal(leader);
    test_cluster_run(&cluster, 20);
    cr_expect_null(test_host_reply(leader, get));
    cr_expect_eq(test_host_err(leader, renewal), NK_OK);
    cluster.disk_stalled[0] = false;
    test_cluster_close(&cluster);
}
