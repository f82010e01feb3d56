/* Tests leader transfers and write admission when disks are full or slow. */

#include <criterion/criterion.h>

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/control/evacuation.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_evacuation, .timeout = 60);

static enum nk_err delete(struct test_cluster *cluster, size_t at, const char *key) {
    uint64_t id = test_host_send_delete(&cluster->hosts[at], key); test_cluster_run(cluster, 50);
    return test_host_err(&cluster->hosts[at], id);
}

static uint64_t last_index_of(const struct test_cluster *cluster, size_t at)
{
    const struct host *host = cluster->hosts[at].role;
    struct raft_status status;
    raft_get_status(host->by_shard[TEST_HOST_SHARD]->raft, host_now_us(host) / NK_US_PER_MS,
                    &status);
    return status.last;
}

Test(shardhost_evacuation, full_disk_transfers_leadership_without_failing_puts)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_limit_disk(&cluster, 0, 75);

    /* Puts must also succeed during the transfer. */
    for (size_t i = 0; i < 25; i++) {
        cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 700), "a", "2"),
                     NK_OK);
        test_cluster_run(&cluster, 100);
    }
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_expect_neq(leader, 0);
    test_cluster_limit_disk(&cluster, 0, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(test_cluster_leader(&cluster, 0), leader, "the leadership must not move back");
    test_cluster_close(&cluster);
}

/* Fills a disk with pinned files that no background work can release. */
static void pin_disk(struct test_cluster *cluster, size_t at)
{
    struct host *host = cluster->hosts[at].role;
    sim_fs_limit_space(cluster->hosts[at].fake.fs, 100 * NK_MIB);
    nk_gauge_add(&lsm_engine_stats(host->engine)->pinned_bytes, 100 * NK_MIB);
}

Test(shardhost_evacuation, slow_reclaiming_transfers_leadership_if_a_quorum_has_space)
{
    for (size_t pinned_count = 1; pinned_count <= 2; pinned_count++) {
        struct test_cluster cluster;
        test_cluster_open(&cluster);
        for (size_t at = 0; at < pinned_count; at++) {
            pin_disk(&cluster, at);
        }
        test_cluster_run(&cluster, 3000);
        const struct host *host = cluster.hosts[0].role;
        cr_assert(disk_is_reclaiming(&host->disk));
        cr_expect_eq(test_cluster_leader(&cluster, 0), 0, "no put is waiting");

        (void)test_host_send_put(&cluster.hosts[0], "a", "1");
        test_cluster_run(&cluster, 3000);
        size_t leader = test_cluster_leader(&cluster, 0);
        cr_assert_eq(leader != 0, pinned_count == 1);
        if (leader != 0) {
            cr_expect_eq(test_cluster_put(&cluster, leader, "a", "1"), NK_OK);
        }
        cr_expect_not(host->disk.full);
        test_cluster_close(&cluster);
    }
}

static bool reports_reclaiming(struct test_cluster *cluster, size_t at)
{
    Norikv__Internal__V1__ReportRequest request = NORIKV__INTERNAL__V1__REPORT_REQUEST__INIT;
    uint64_t id = test_host_send_message(
        &cluster->hosts[at], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT, &request.base);
    test_cluster_run(cluster, 1);
    ProtobufCBinaryData bytes = test_host_reply(&cluster->hosts[at], id)->response;
    Norikv__Internal__V1__ShardPositions *positions =
        norikv__internal__v1__shard_positions__unpack(NULL, bytes.len, bytes.data);
    cr_expect_eq(positions->report->conditions, 0);
    bool is_reclaiming = positions->report->disk_reclaiming;
    norikv__internal__v1__shard_positions__free_unpacked(positions, NULL);
    return is_reclaiming;
}

Test(shardhost_evacuation, a_follower_that_cannot_complete_a_quorum_for_puts_reports_reclaiming)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    pin_disk(&cluster, 1);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    cr_expect(reports_reclaiming(&cluster, 1));
    cr_expect_not(reports_reclaiming(&cluster, 2));

    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 3000);
    uint64_t put = test_host_send_put(&cluster.hosts[0], "a", "2");
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_BUSY);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, full_quorum_rejects_puts_and_accepts_deletes)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (size_t full = 2; full <= 3; full++) {
        for (size_t at = 3 - full; at < 3; at++) {
            test_cluster_limit_disk(&cluster, at, 75);
        }
        test_cluster_run(&cluster, 1200);
        size_t leader = test_cluster_leader(&cluster, 700);
        uint64_t put = test_host_send_put(&cluster.hosts[leader], "a", "2");
        test_cluster_run(&cluster, 5);
        cr_expect_eq(test_host_err(&cluster.hosts[leader], put), NK_NO_SPACE, "%zu disks are full",
                     full);
        const char *message = test_host_reply(&cluster.hosts[leader], put)->message;
        cr_expect_eq(strncmp(message, "DISK_FULL: ", 11), 0, "%s", message);
        cr_expect(full == 3 || strcmp(message, "DISK_FULL: no free space on n1, n2") == 0, "%s",
                  message);
        cr_expect_eq(delete (&cluster, leader, "a"), NK_OK, "%zu disks are full", full);
    }
    test_cluster_limit_disk(&cluster, 0, TEST_CLUSTER_NO_LIMIT);
    test_cluster_limit_disk(&cluster, 1, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 1200);
    cr_expect_eq(test_cluster_put(&cluster, test_cluster_leader(&cluster, 700), "a", "3"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, deletes_succeed_when_the_leader_log_is_full)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        test_cluster_limit_disk(&cluster, at, 25);
    }
    test_cluster_run(&cluster, 1200);
    struct host *host = cluster.hosts[test_cluster_leader(&cluster, 700)].role;
    disk_set_log_full(&host->disk, true);
    test_cluster_run(&cluster, 1200);
    cr_expect_eq(delete (&cluster, test_cluster_leader(&cluster, 700), "a"), NK_OK);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, withholds_entries_from_a_full_follower_unless_needed)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "0"), NK_OK);
    test_cluster_limit_disk(&cluster, 2, 25);
    test_cluster_run(&cluster, 1200);
    uint64_t before = last_index_of(&cluster, 2);
    for (size_t i = 0; i < 20; i++) {
        cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    }
    cr_expect_eq(last_index_of(&cluster, 2), before);
    test_cluster_kill(&cluster, 1);
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(test_cluster_leader(&cluster, 700), 0);
    cr_expect_eq(last_index_of(&cluster, 2), last_index_of(&cluster, 0),
                 "the quorum needs the full follower");
    uint64_t put = test_host_send_put(&cluster.hosts[0], "a", "2");
    test_cluster_run(&cluster, 5);
    cr_expect_eq(test_host_err(&cluster.hosts[0], put), NK_NO_SPACE);
    cr_expect_eq(delete (&cluster, 0, "a"), NK_OK);
    test_cluster_start(&cluster, 1);
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "3"), NK_OK);
    test_cluster_limit_disk(&cluster, 2, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(last_index_of(&cluster, 2), last_index_of(&cluster, 0));
    cr_expect_str_eq(test_cluster_get(&cluster, 2, "a", "stale_ok"), "3");
    test_cluster_close(&cluster);
}

/* The new replica could never catch up, and would prevent other groups from adding replicas. */
Test(shardhost_evacuation, full_disk_gets_no_new_replica)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_limit_disk(&cluster, 2, 25);
    test_cluster_run(&cluster, 1200);
    const struct raft_configuration first = {.members = {{1, 100, RAFT_VOTER, RAFT_VOTER}},
                                             .count = 1};
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster.hosts[0].role, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    test_cluster_run(&cluster, 5000);
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    cr_expect_eq(members->count, 2);
    cr_expect_eq(members->members[1].store, 101);
    test_cluster_limit_disk(&cluster, 2, TEST_CLUSTER_NO_LIMIT);
    test_cluster_run(&cluster, 35000);
    cr_expect_eq(raft_current_configuration(replica->raft)->count, 3);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, restarted_host_gets_no_leaders_until_caught_up)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *host = cluster.hosts[0].role;
    uint64_t restarted = 102;
    test_cluster_run(&cluster, 500);
    cr_expect(evacuation_is_eligible(host, restarted));
    test_cluster_kill(&cluster, 2);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_start(&cluster, 2);

    /* The host cannot persist the entries that it has missed. */
    cluster.disk_stalled[2] = true;
    test_cluster_run(&cluster, 700);
    cr_expect_not(evacuation_is_eligible(host, restarted));

    /* A host that has just started is not eligible for leadership, even if the current leader's
     * host has a leader penalty. */
    evacuation_set_draining(host, true);
    evacuation_tick(host);
    cr_expect_not(evacuation_is_eligible(host, restarted));
    evacuation_set_draining(host, false);
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 500);
    cr_expect(evacuation_is_eligible(host, restarted));
    test_cluster_close(&cluster);
}

/* Creates shard 5 with a voter on host 0 and a learner on host 1, and sets "a" to "1". */
static void open_pair(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        cluster->hosts[at].fake.config.cluster.replication_factor = 2;
        cluster->hosts[at].shard = 5;
    }
    const struct raft_configuration first = {
        .members = {{1, 100, RAFT_VOTER, RAFT_VOTER}, {2, 101, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 2};
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(cluster->hosts[0].role, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    test_cluster_run(cluster, 500);

    /* Write enough data to create tables. */
    for (size_t i = 0; i < 6; i++) {
        cr_assert_eq(test_cluster_put(cluster, 0, "long", test_host_long_value()), NK_OK);
    }
    cr_assert_eq(test_cluster_put(cluster, 0, "a", "1"), NK_OK);
}

/* Checks that host 1 has become the voter and leader, and has repaired the replica on host 0. */
static void expect_replaced(struct test_cluster *cluster)
{
    test_cluster_run(cluster, 8000);
    cr_expect_eq(test_cluster_leader(cluster, 0), 1);
    cr_expect_str_eq(test_cluster_get(cluster, 1, "a", ""), "1");
    cr_expect_eq(test_cluster_put(cluster, 1, "a", "2"), NK_OK);
    test_cluster_run(cluster, 500);
    const struct host *host = cluster->hosts[0].role;
    cr_expect_eq(host->by_shard[5]->state, REPLICA_RUNNING);
    cr_expect_str_eq(test_cluster_get(cluster, 0, "a", "stale_ok"), "2");
    test_cluster_close(cluster);
}

Test(shardhost_evacuation, moves_sole_vote_off_a_corrupt_replica)
{
    struct test_cluster cluster;
    open_pair(&cluster);
    const struct host *host = cluster.hosts[0].role;
    const struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x", .what = "bad checksum"};
    replica_quarantine(host->by_shard[5], NK_CORRUPT, "reading", &fault);
    expect_replaced(&cluster);
}

Test(shardhost_evacuation, moves_sole_vote_off_a_replica_corrupt_at_startup)
{
    struct test_cluster cluster;
    open_pair(&cluster);
    test_cluster_kill(&cluster, 0);
    static const uint8_t zeros[8192];
    struct sim_fs *fs = cluster.hosts[0].fake.fs;
    cr_assert(sim_fs_exists(fs, "lsm/shard-5/manifest"));
    sim_fs_put(fs, "lsm/shard-5/manifest", nk_bytes_of(zeros, sizeof zeros));
    test_cluster_start(&cluster, 0);
    expect_replaced(&cluster);
}

/* No other replica could commit the put after the only voter had stepped down. */
Test(shardhost_evacuation, stopping_sole_voter_commits_its_writes_before_it_steps_down)
{
    struct test_cluster cluster;
    open_pair(&cluster);
    struct test_host *node = &cluster.hosts[0];
    node->timeout_ms = 10000;
    cluster.disk_stalled[0] = true;
    uint64_t put = test_host_send_put(node, "a", "2");
    test_cluster_run(&cluster, 5);
    shardhost_role_ops.stop(node->role);
    uint64_t late = test_host_send_put(node, "a", "3");

    /* The log write outlasts the wait for leader transfers. */
    test_cluster_run(&cluster, 1600);
    cluster.disk_stalled[0] = false;
    test_cluster_run(&cluster, 200);
    cr_expect(shardhost_role_ops.stopped(node->role));
    cr_expect_eq(test_host_err(node, put), NK_OK);
    cr_expect_eq(test_host_err(node, late), NK_UNAVAILABLE);
    const struct host *learner = cluster.hosts[1].role;
    cr_expect_eq(learner->by_shard[5]->leader_store, 0);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, stopping_sole_voter_steps_down_when_it_abandons_its_writes)
{
    struct test_cluster cluster;
    open_pair(&cluster);
    struct test_host *node = &cluster.hosts[0];
    node->timeout_ms = 10000;
    cluster.disk_stalled[0] = true;
    (void)test_host_send_put(node, "a", "2");
    shardhost_role_ops.stop(node->role);
    const struct host *host = node->role;
    test_cluster_run(&cluster, 2900);
    cr_expect(host->by_shard[5]->is_leader);
    test_cluster_run(&cluster, 101);
    cr_expect_not(host->by_shard[5]->is_leader);
    test_cluster_close(&cluster);
}

static void keep_one_replica(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 1;
}

static void keep_two_replicas(struct nk_cluster_registry *registry)
{
    registry->settings.replication_factor = 2;
}

/* Returns the leader of a pair whose learner is on the only voter of the system shard. With one
 * replica per shard, such a pair is the last step of a move away from that voter. */
static size_t leader_beside_system_voter(void (*set_factor)(struct nk_cluster_registry *))
{
    struct test_cluster cluster;
    open_pair(&cluster);
    const struct raft_configuration system = {
        .members = {{1, 101, RAFT_VOTER, RAFT_VOTER}, {2, 100, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 2};
    test_cluster_kill(&cluster, 2);
    struct host *host = cluster.hosts[1].role;
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(host, host->total_shards, 1, &system, &replica), NK_OK);
    replica_campaign(replica);
    test_cluster_change_registry(&cluster, set_factor);
    host = cluster.hosts[0].role;
    host->by_shard[5]->move.manual_until_us = UINT64_MAX;
    test_cluster_run(&cluster, 5000);
    size_t leader = test_cluster_leader(&cluster, 700);
    test_cluster_close(&cluster);
    return leader;
}

Test(shardhost_evacuation, moves_sole_vote_to_the_system_voter_unless_its_replica_is_surplus)
{
    cr_expect_eq(leader_beside_system_voter(keep_two_replicas), 1);
    cr_expect_eq(leader_beside_system_voter(keep_one_replica), 0);
}

/* Runs the cluster while every sync on host `at` takes half a second. */
static void run_slowly(struct test_cluster *cluster, size_t at, size_t seconds)
{
    for (size_t i = 0; i < 2 * seconds; i++) {
        cluster->disk_stalled[at] = true;
        size_t leader = test_cluster_leader(cluster, 700);
        (void)test_host_send_put(&cluster->hosts[leader], "a", "1");
        test_cluster_run(cluster, 490);
        cluster->disk_stalled[at] = false;
        test_cluster_run(cluster, 10);
    }
}

Test(shardhost_evacuation, slow_host_loses_leaders_until_it_recovers)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    run_slowly(&cluster, 0, 4);
    size_t leader = test_cluster_leader(&cluster, 700);
    cr_assert_neq(leader, 0);
    struct host *slow = cluster.hosts[0].role;
    const struct host *other = cluster.hosts[leader].role;
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), PENALTY_SLOW);
    cr_expect_not(evacuation_is_eligible(other, slow->identity.store));
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_leader_evacuations_total"), 1);
    for (size_t i = 0; i < 32; i++) {
        cr_expect_eq(test_cluster_leader(&cluster, 0), leader);
        cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
        test_cluster_run(&cluster, 1000);
    }
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), 0);
    cr_expect(evacuation_is_eligible(other, slow->identity.store));
    test_cluster_close(&cluster);
}

/* Writes for `duration_ms`, while the syncs of the first `slow_count` hosts take 50 ms. */
static void write_with_slow_syncs(struct test_cluster *cluster, size_t slow_count,
                                  uint64_t duration_ms)
{
    for (uint64_t ms = 0; ms < duration_ms; ms += 100) {
        (void)test_host_send_put(&cluster->hosts[test_cluster_leader(cluster, 700)], "a", "1");
        for (size_t at = 0; at < slow_count; at++) {
            cluster->disk_stalled[at] = true;
        }
        test_cluster_run(cluster, 50);
        memset(cluster->disk_stalled, 0, sizeof cluster->disk_stalled);
        test_cluster_run(cluster, 50);
    }
}

Test(shardhost_evacuation, moves_leaders_from_a_disk_that_is_slower_than_its_peers)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *slow = cluster.hosts[0].role;
    write_with_slow_syncs(&cluster, TEST_CLUSTER_HOSTS, 8000);
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), 0);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    write_with_slow_syncs(&cluster, 1, 10000);
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), PENALTY_SLOW);
    cr_expect_neq(test_cluster_leader(&cluster, 700), 0);
    test_cluster_run(&cluster, 36000);
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), 0, "a probe must detect the recovery");
    test_cluster_close(&cluster);
}

/* No other replica could be elected, and the current leader can still serve reads. */
Test(shardhost_evacuation, stalled_leader_stays_if_no_successor_can_be_elected)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    cluster.disk_stalled[0] = cluster.disk_stalled[2] = true;
    (void)test_host_send_put(&cluster.hosts[0], "b", "1");
    test_cluster_run(&cluster, 4000);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    cr_expect_str_eq(test_cluster_get(&cluster, 0, "a", ""), "1");
    cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 4000);
    cr_expect_neq(test_cluster_leader(&cluster, 700), 0);
    test_cluster_close(&cluster);
}

/* Opens a cluster in which the leader, host 0, is blocked in a group commit. */
static void open_with_stalled_leader(struct test_cluster *cluster)
{
    test_cluster_open(cluster);
    test_cluster_run(cluster, 500);
    cluster->disk_stalled[0] = true;
    (void)test_host_send_put(&cluster->hosts[0], "a", "1");
}

Test(shardhost_evacuation, stalled_leader_is_replaced_early_if_the_other_logs_respond)
{
    struct test_cluster cluster;
    open_with_stalled_leader(&cluster);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    test_cluster_run(&cluster, 200);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_assert_neq(leader, 0);
    cr_expect_eq(test_cluster_put(&cluster, leader, "a", "2"), NK_OK);
    test_cluster_close(&cluster);
}

/* Hosts that share a storage system notice its stall only when they next write. */
Test(shardhost_evacuation, staggered_stall_of_all_disks_causes_no_transfers)
{
    for (uint64_t lag_ms = 0; lag_ms <= 800; lag_ms += 200) {
        struct test_cluster cluster;
        open_with_stalled_leader(&cluster);
        test_cluster_run(&cluster, lag_ms);
        cluster.disk_stalled[1] = cluster.disk_stalled[2] = true;
        (void)test_host_send_put(&cluster.hosts[0], "a", "2");
        test_cluster_run(&cluster, 3000);
        memset(cluster.disk_stalled, 0, sizeof cluster.disk_stalled);
        test_cluster_run(&cluster, 2000);
        cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_leader_evacuations_total"),
                     0, "lag %" PRIu64 " ms", lag_ms);
        cr_expect_eq(test_cluster_put(&cluster, 0, "a", "3"), NK_OK);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_evacuation, uniformly_slow_disks_cause_no_transfers)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t i = 0; i < 20; i++) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            cluster.disk_stalled[at] = true;
        }
        (void)test_host_send_put(&cluster.hosts[0], "a", "1");
        test_cluster_run(&cluster, 490);
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            cluster.disk_stalled[at] = false;
        }
        test_cluster_run(&cluster, 10);
    }
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    test_cluster_close(&cluster);
}

static void pause_all_hosts(struct test_cluster *cluster, uint64_t span_ms)
{
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        fake_env_advance(&cluster->hosts[at].fake, span_ms);
    }
}

static const struct replica *first_replica(const struct test_cluster *cluster)
{
    const struct host *host = cluster->hosts[0].role;
    return host->by_shard[TEST_HOST_SHARD];
}

Test(shardhost_evacuation, pause_of_all_hosts_moves_no_leader)
{
    static const uint64_t pauses_ms[] = {350, 450, 2000, 20000};
    for (size_t i = 0; i < NK_COUNT_OF(pauses_ms); i++) {
        struct test_cluster cluster;
        test_cluster_open(&cluster);
        test_cluster_run(&cluster, 1020);
        uint64_t term = first_replica(&cluster)->term;
        pause_all_hosts(&cluster, pauses_ms[i]);
        test_cluster_run(&cluster, 3000);
        cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
        cr_expect_eq(first_replica(&cluster)->term, term, "%" PRIu64 " ms", pauses_ms[i]);
        test_cluster_close(&cluster);
    }
}

/* Only the link between hosts 0 and 1 is slow, so host 2 should become the leader. */
Test(shardhost_evacuation, moves_leaders_away_from_a_slow_link)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (size_t i = 0; i < 30 && test_cluster_leader(&cluster, 700) == 0; i++) {
        cluster.cut[0][1] = cluster.cut[1][0] = true;
        test_cluster_run(&cluster, 150);
        cluster.cut[0][1] = cluster.cut[1][0] = false;
        test_cluster_run(&cluster, 150);
    }
    cr_expect_eq(test_cluster_leader(&cluster, 700), 2);
    test_cluster_close(&cluster);
}

/* The followers acknowledge the last entry later than the timeout of a transfer allows, as they do
 * if TCP has to retransmit the entry several times. */
Test(shardhost_evacuation, transfer_over_a_slow_link_outlasts_a_late_acknowledgment)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    const struct peers *peers = first_replica(&cluster)->host->peers;
    for (size_t ms = 0; ms < 10000 && peers_slow_count(peers) < 2; ms++) {
        test_cluster_isolate(&cluster, 0, ms % 300 < 150);
        test_cluster_run(&cluster, 1);
    }
    test_cluster_isolate(&cluster, 0, false);

    /* Keep an entry unacknowledged most of the time, so that the transfer has to wait for it. */
    for (size_t i = 0; i < 200 && !first_replica(&cluster)->transferring; i++) {
        cluster.disk_stalled[1] = cluster.disk_stalled[2] = false;
        (void)test_host_send_put(&cluster.hosts[0], "a", "1");
        test_cluster_run(&cluster, 1);
        cluster.disk_stalled[1] = cluster.disk_stalled[2] = true;
        test_cluster_run(&cluster, 19);
    }
    cr_assert(first_replica(&cluster)->transferring);
    test_cluster_run(&cluster, 750);
    cluster.disk_stalled[1] = cluster.disk_stalled[2] = false;
    test_cluster_run(&cluster, 200);
    cr_expect_neq(test_cluster_leader(&cluster, 700), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, dead_peer_causes_no_penalty)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    struct host *survivor = cluster.hosts[0].role;
    cr_expect_eq(nk_gauge_get(&survivor->metrics.penalty), PENALTY_SLOW_PEER,
                 "the link may be broken as long as gossip reports the peer as alive");
    test_cluster_gossip(&cluster);
    test_cluster_run(&cluster, 100);
    cr_expect_eq(nk_gauge_get(&survivor->metrics.penalty), 0);
    test_cluster_close(&cluster);
}

/* ---- Saturated links ---- */

/* Runs until host 0 is no longer the leader or `span_ms` has passed, and returns whether host 0
 * has accepted a write. The clients offer twice as much data as its link can replicate. */
static bool overload_leader(struct test_cluster *cluster, uint64_t span_ms)
{
    uint64_t last_index = last_index_of(cluster, 0);
    bool accepted = false;
    for (uint64_t ms = 0; ms < span_ms && first_replica(cluster)->is_leader; ms += 50) {
        for (size_t i = 0; i < 8 && !first_replica(cluster)->transferring; i++) {
            (void)test_host_send_put(&cluster->hosts[0], "a", test_host_long_value());
        }
        test_cluster_run(cluster, 50);
        accepted |= first_replica(cluster)->is_leader && last_index_of(cluster, 0) > last_index;
    }
    return accepted;
}

/* Saturates the 5 Mbit/s link of host 0 until a leader transfer has started. Each of the
 * `large_count` values at the start of the backlog adds more than three seconds to the transfer. */
static void open_with_saturated_leader(struct test_cluster *cluster, size_t large_count)
{
    test_cluster_open(cluster);
    test_cluster_run(cluster, 1000);
    cluster->bytes_per_ms[0] = 625;
    for (size_t i = 0; i < large_count; i++) {
        (void)test_host_send_put(&cluster->hosts[0], "a", test_host_large_value());
    }
    for (size_t i = 0; i < 400 && !first_replica(cluster)->transferring; i++) {
        (void)overload_leader(cluster, 50);
    }
    cr_assert(first_replica(cluster)->transferring);
}

/* Checks that the transfer in progress completes without another interruption. */
static void expect_completed_transfer(struct test_cluster *cluster)
{
    cr_expect_not(overload_leader(cluster, 60000), "the transfer must not be interrupted");
    cr_expect_neq(test_cluster_leader(cluster, 2000), 0);
    test_cluster_close(cluster);
}

Test(shardhost_evacuation, saturated_leader_stops_writes_until_a_follower_has_caught_up)
{
    struct test_cluster cluster;
    open_with_saturated_leader(&cluster, 0);
    expect_completed_transfer(&cluster);
}

Test(shardhost_evacuation, saturated_leader_continues_a_transfer_beyond_the_lag_limit)
{
    struct test_cluster cluster;
    open_with_saturated_leader(&cluster, 9);
    expect_completed_transfer(&cluster);
}

/* The host counts as saturated only while all of its links are. The link to host 2 becomes idle,
 * because the leader withholds entries from a full disk. The filler makes that disk's reserve large
 * enough for the entries that are in flight. */
Test(shardhost_evacuation, saturated_leader_continues_a_transfer_while_one_link_is_congested)
{
    struct test_cluster cluster;
    open_with_saturated_leader(&cluster, 2);
    static uint8_t filler[32 * NK_MIB];
    sim_fs_put(cluster.hosts[2].fake.fs, "filler", nk_bytes_of(filler, sizeof filler));
    test_cluster_limit_disk(&cluster, 2, 40);
    const struct peers *peers = first_replica(&cluster)->host->peers;
    for (size_t ms = 0; ms < 20000 && peers_saturation(peers) == PEERS_SATURATED; ms++) {
        test_cluster_run(&cluster, 1);
    }
    cr_assert(first_replica(&cluster)->transferring);
    expect_completed_transfer(&cluster);
}

/* After the pause, the peers appear unreachable for a moment, so the transfer times out. */
Test(shardhost_evacuation, saturated_leader_repeats_an_interrupted_transfer_without_a_backoff)
{
    struct test_cluster cluster;
    open_with_saturated_leader(&cluster, 0);
    pause_all_hosts(&cluster, 950);
    cr_assert(overload_leader(&cluster, 3000), "the pause must interrupt the transfer");
    expect_completed_transfer(&cluster);
}

/* ---- Admin.TransferNode ---- */

static uint64_t send_transfer_node(struct test_cluster *cluster, size_t at, const char *node_id,
                                   bool may_lead)
{
    Norikv__V1__TransferNodeRequest request = NORIKV__V1__TRANSFER_NODE_REQUEST__INIT;
    request.node_id = (char *)(uintptr_t)node_id;
    request.may_lead = may_lead;
    uint64_t id = test_host_send_message(
        &cluster->hosts[at], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER_NODE, &request.base);
    test_cluster_run(cluster, 5);
    return id;
}

static Norikv__V1__TransferNodeResponse *node_response(struct test_cluster *cluster, size_t at,
                                                       uint64_t id)
{
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(&cluster->hosts[at], id);
    cr_assert_not_null(reply);
    cr_assert_eq(reply->err, NK_OK, "%s", reply->message);
    return norikv__v1__transfer_node_response__unpack(NULL, reply->response.len,
                                                      reply->response.data);
}

Test(shardhost_evacuation, drained_host_leads_no_shards)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 250);
    uint64_t elsewhere = send_transfer_node(&cluster, 1, "n0", false);
    cr_expect_str_eq(test_host_reply(&cluster.hosts[1], elsewhere)->leader_node, "n0");
    cr_expect_eq(test_host_err(&cluster.hosts[1], send_transfer_node(&cluster, 1, "n7", false)),
                 NK_CONFLICT);
    uint64_t early = send_transfer_node(&cluster, 0, "n0", false);
    cr_expect_str_eq(test_host_reply(&cluster.hosts[0], early)->leader_node, "n0",
                     "the caller must be asked to retry");
    test_cluster_run(&cluster, 1500);
    size_t leader = test_cluster_leader(&cluster, 0);
    cr_expect_neq(leader, 0);
    Norikv__V1__TransferNodeResponse *response =
        node_response(&cluster, 0, send_transfer_node(&cluster, 0, "n0", false));
    cr_expect_eq(response->transferred_count, 1);
    cr_expect_eq(response->n_remaining, 0);
    norikv__v1__transfer_node_response__free_unpacked(response, NULL);
    const struct host *host = cluster.hosts[0].role;
    cr_expect_not(evacuation_is_eligible(cluster.hosts[leader].role, host->identity.store));
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_leader_penalty"), 0,
                 "a drain must not raise the reported penalty");
    norikv__v1__transfer_node_response__free_unpacked(
        node_response(&cluster, 0, send_transfer_node(&cluster, 0, "n0", true)), NULL);
    test_cluster_run(&cluster, 250);
    cr_expect(evacuation_is_eligible(cluster.hosts[leader].role, host->identity.store));
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, does_not_transfer_leaders_to_a_stopping_host)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct host *stopping = cluster.hosts[2].role;
    struct host *leading = cluster.hosts[0].role;
    test_cluster_kill(&cluster, 1);
    stopping->stopping = true;
    test_cluster_run(&cluster, 500);
    evacuation_set_draining(leading, true);
    test_cluster_run(&cluster, 2000);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, drain_reports_shards_that_cannot_be_transferred)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_limit_disk(&cluster, 1, 75);
    test_cluster_run(&cluster, 1200);
    (void)send_transfer_node(&cluster, 2, "n2", false);
    (void)send_transfer_node(&cluster, 0, "n0", false);
    test_cluster_run(&cluster, 10000);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    Norikv__V1__TransferNodeResponse *response =
        node_response(&cluster, 0, send_transfer_node(&cluster, 0, "n0", false));
    cr_expect_eq(response->transferred_count, 0);
    cr_assert_eq(response->n_remaining, 1);
    cr_expect_eq(response->remaining[0]->n_shards, 1);
    cr_expect_eq(response->remaining[0]->shards[0], TEST_HOST_SHARD);
    cr_expect_not_null(strstr(response->remaining[0]->reason, "full disks"), "%s",
                       response->remaining[0]->reason);
    norikv__v1__transfer_node_response__free_unpacked(response, NULL);
    cr_expect_eq(test_cluster_put(&cluster, 0, "a", "2"), NK_OK, "the leader must keep serving");
    test_cluster_close(&cluster);
}

/* The other hosts considered the peer slow while it was down, but the restarted peer reports no
 * leader penalty. */
Test(shardhost_evacuation, does_not_transfer_leaders_to_a_slow_peer)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 1000);
    test_cluster_kill(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    test_cluster_start(&cluster, 2);
    test_cluster_run(&cluster, 5000);
    cr_expect_eq(test_cluster_leader(&cluster, 0), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, slow_disk_condition_ends_on_an_idle_cluster)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    run_slowly(&cluster, 0, 4);
    cr_assert_gt(fake_env_metric(&cluster.hosts[0].fake, "shardhost_leader_penalty"), 0);
    test_cluster_run(&cluster, 32000);
    cr_expect_eq(fake_env_metric(&cluster.hosts[0].fake, "shardhost_leader_penalty"), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_evacuation, prefers_a_successor_that_can_take_over_quickly)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    test_cluster_run(&cluster, 500);
    evacuation_set_draining(cluster.hosts[0].role, true);
    test_cluster_run(&cluster, 200);

    /* When the transfer starts, host 1 lags but does not have a penalty yet. */
    cluster.disk_stalled[1] = true;
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 1500);
    cr_expect_eq(test_cluster_leader(&cluster, 700), 2);
    cluster.disk_stalled[1] = false;
    test_cluster_close(&cluster);
}
