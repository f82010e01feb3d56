/* Tests leader transfers and write admission when disks are full or slow. */

#include <criterion/criterion.h>

#include "proto/norikv/v1/admin.pb-c.h"
#include "services/shardhost/cluster/leader_balance.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/trio.h"

TestSuite(shardhost_leader_balance, .timeout = 60);

static enum nk_err delete (struct trio *trio, size_t at, const char *key) {
    uint64_t id = hosting_send_delete(&trio->hosts[at], key); trio_run(trio, 50);
    return hosting_err(&trio->hosts[at], id);
}

static uint64_t last_of(const struct trio *trio, size_t at)
{
    const struct host *host = trio->hosts[at].role;
    struct raft_status status;
    raft_get_status(host->by_id[HOSTING_SHARD]->raft, host_now_us(host) / NK_US_PER_MS, &status);
    return status.last;
}

Test(shardhost_leader_balance, full_disk_transfers_leadership_without_failing_puts)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    trio_limit_disk(&trio, 0, 75);

    /* Puts must also succeed during the transfer. */
    for (size_t i = 0; i < 25; i++) {
        cr_expect_eq(trio_put(&trio, trio_leader(&trio, 700), "a", "2"), NK_OK);
        trio_run(&trio, 100);
    }
    size_t leader = trio_leader(&trio, 0);
    cr_expect_neq(leader, 0);
    trio_limit_disk(&trio, 0, TRIO_NO_LIMIT);
    trio_run(&trio, 1500);
    cr_expect_eq(trio_leader(&trio, 0), leader, "it stays where it is");
    trio_close(&trio);
}

Test(shardhost_leader_balance, full_quorum_rejects_puts_and_accepts_deletes)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    for (size_t full = 2; full <= 3; full++) {
        for (size_t at = 3 - full; at < 3; at++) {
            trio_limit_disk(&trio, at, 75);
        }
        trio_run(&trio, 1200);
        size_t leader = trio_leader(&trio, 700);
        uint64_t put = hosting_send_put(&trio.hosts[leader], "a", "2");
        trio_run(&trio, 5);
        cr_expect_eq(hosting_err(&trio.hosts[leader], put), NK_NO_SPACE, "%zu are full", full);
        const char *message = hosting_reply(&trio.hosts[leader], put)->message;
        cr_expect_eq(strncmp(message, "DISK_FULL: ", 11), 0, "%s", message);
        cr_expect(full == 3 || strcmp(message, "DISK_FULL: no room on n1, n2") == 0, "%s", message);
        cr_expect_eq(delete (&trio, leader, "a"), NK_OK, "%zu are full", full);
    }
    trio_limit_disk(&trio, 0, TRIO_NO_LIMIT);
    trio_limit_disk(&trio, 1, TRIO_NO_LIMIT);
    trio_run(&trio, 1200);
    cr_expect_eq(trio_put(&trio, trio_leader(&trio, 700), "a", "3"), NK_OK);
    trio_close(&trio);
}

Test(shardhost_leader_balance, deletes_succeed_when_the_leader_log_is_full)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio_limit_disk(&trio, at, 25);
    }
    trio_run(&trio, 1200);
    struct host *host = trio.hosts[trio_leader(&trio, 700)].role;
    disk_set_log_full(&host->disk, true);
    trio_run(&trio, 1200);
    cr_expect_eq(delete (&trio, trio_leader(&trio, 700), "a"), NK_OK);
    trio_close(&trio);
}

Test(shardhost_leader_balance, withholds_entries_from_a_full_follower_unless_needed)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "0"), NK_OK);
    trio_limit_disk(&trio, 2, 25);
    trio_run(&trio, 1200);
    uint64_t before = last_of(&trio, 2);
    for (size_t i = 0; i < 20; i++) {
        cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    }
    cr_expect_eq(last_of(&trio, 2), before);
    trio_kill(&trio, 1);
    trio_run(&trio, 2000);
    cr_expect_eq(trio_leader(&trio, 700), 0);
    cr_expect_eq(last_of(&trio, 2), last_of(&trio, 0), "now it is needed");
    uint64_t put = hosting_send_put(&trio.hosts[0], "a", "2");
    trio_run(&trio, 5);
    cr_expect_eq(hosting_err(&trio.hosts[0], put), NK_NO_SPACE);
    cr_expect_eq(delete (&trio, 0, "a"), NK_OK);
    trio_start(&trio, 1);
    trio_run(&trio, 1500);
    cr_expect_eq(trio_put(&trio, 0, "a", "3"), NK_OK);
    trio_limit_disk(&trio, 2, TRIO_NO_LIMIT);
    trio_run(&trio, 1500);
    cr_expect_eq(last_of(&trio, 2), last_of(&trio, 0));
    cr_expect_str_eq(trio_get(&trio, 2, "a", "stale_ok"), "3");
    trio_close(&trio);
}

/* The new replica could never catch up, and would prevent other groups from adding replicas. */
Test(shardhost_leader_balance, a_full_disk_gets_no_new_replica)
{
    struct trio trio;
    trio_open(&trio);
    trio_limit_disk(&trio, 2, 25);
    trio_run(&trio, 1200);
    const struct raft_configuration first = {.members = {{1, 100, RAFT_VOTER, RAFT_VOTER}},
                                             .count = 1};
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(trio.hosts[0].role, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    trio_run(&trio, 5000);
    const struct raft_configuration *members = raft_current_configuration(replica->raft);
    cr_expect_eq(members->count, 2);
    cr_expect_eq(members->members[1].store, 101);
    trio_limit_disk(&trio, 2, TRIO_NO_LIMIT);
    trio_run(&trio, 35000);
    cr_expect_eq(raft_current_configuration(replica->raft)->count, 3);
    trio_close(&trio);
}

Test(shardhost_leader_balance, restarted_host_gets_no_leaders_until_caught_up)
{
    struct trio trio;
    trio_open(&trio);
    struct host *host = trio.hosts[0].role;
    uint64_t away = 102;
    trio_run(&trio, 500);
    cr_expect(leader_balance_may_go_to(host, away));
    trio_kill(&trio, 2);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    trio_start(&trio, 2);

    /* The host cannot persist the entries that it has missed. */
    trio.disk_hangs[2] = true;
    trio_run(&trio, 700);
    cr_expect_not(leader_balance_may_go_to(host, away));

    /* A host that has just started is not eligible even if this host has a penalty. */
    leader_balance_set_draining(host, true);
    leader_balance_tick(host);
    cr_expect_not(leader_balance_may_go_to(host, away));
    leader_balance_set_draining(host, false);
    trio.disk_hangs[2] = false;
    trio_run(&trio, 500);
    cr_expect(leader_balance_may_go_to(host, away));
    trio_close(&trio);
}

/* Creates shard 5 with a voter on host 0 and a learner on host 1, and sets "a" to "1". */
static void open_pair(struct trio *trio)
{
    trio_open(trio);
    for (size_t at = 0; at < TRIO_HOSTS; at++) {
        trio->hosts[at].fake.config.cluster.replication_factor = 2;
        trio->hosts[at].shard = 5;
    }
    const struct raft_configuration first = {
        .members = {{1, 100, RAFT_VOTER, RAFT_VOTER}, {2, 101, RAFT_LEARNER, RAFT_LEARNER}},
        .count = 2};
    struct replica *replica;
    cr_assert_eq(lifecycle_create_replica(trio->hosts[0].role, 5, 1, &first, &replica), NK_OK);
    replica_campaign(replica);
    trio_run(trio, 500);

    /* Write enough data to create tables. */
    for (size_t i = 0; i < 6; i++) {
        cr_assert_eq(trio_put(trio, 0, "long", hosting_long_value()), NK_OK);
    }
    cr_assert_eq(trio_put(trio, 0, "a", "1"), NK_OK);
}

/* Checks that host 1 has become the voter and leader, and has repaired the replica on host 0. */
static void expect_replaced(struct trio *trio)
{
    trio_run(trio, 8000);
    cr_expect_eq(trio_leader(trio, 0), 1);
    cr_expect_str_eq(trio_get(trio, 1, "a", ""), "1");
    cr_expect_eq(trio_put(trio, 1, "a", "2"), NK_OK);
    trio_run(trio, 500);
    const struct host *host = trio->hosts[0].role;
    cr_expect_eq(host->by_id[5]->state, REPLICA_RUNNING);
    cr_expect_str_eq(trio_get(trio, 0, "a", "stale_ok"), "2");
    trio_close(trio);
}

Test(shardhost_leader_balance, moves_sole_vote_off_a_corrupt_replica)
{
    struct trio trio;
    open_pair(&trio);
    const struct host *host = trio.hosts[0].role;
    const struct lsm_fault fault = {.err = NK_CORRUPT, .file = "x", .what = "damaged"};
    replica_quarantine(host->by_id[5], NK_CORRUPT, "reading", &fault);
    expect_replaced(&trio);
}

Test(shardhost_leader_balance, moves_sole_vote_off_a_replica_corrupt_at_startup)
{
    struct trio trio;
    open_pair(&trio);
    trio_kill(&trio, 0);
    static const uint8_t zeros[8192];
    struct sim_fs *fs = trio.hosts[0].fake.fs;
    cr_assert(sim_fs_exists(fs, "lsm/shard-5/manifest"));
    sim_fs_put(fs, "lsm/shard-5/manifest", nk_bytes_of(zeros, sizeof zeros));
    trio_start(&trio, 0);
    expect_replaced(&trio);
}

/* Runs the cluster while every sync on host `at` takes half a second. */
static void run_slowly(struct trio *trio, size_t at, size_t seconds)
{
    for (size_t i = 0; i < 2 * seconds; i++) {
        trio->disk_hangs[at] = true;
        size_t leader = trio_leader(trio, 700);
        (void)hosting_send_put(&trio->hosts[leader], "a", "1");
        trio_run(trio, 490);
        trio->disk_hangs[at] = false;
        trio_run(trio, 10);
    }
}

Test(shardhost_leader_balance, slow_host_loses_leaders_until_it_recovers)
{
    struct trio trio;
    trio_open(&trio);
    run_slowly(&trio, 0, 4);
    size_t leader = trio_leader(&trio, 700);
    cr_assert_neq(leader, 0);
    struct host *slow = trio.hosts[0].role;
    const struct host *other = trio.hosts[leader].role;
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), LEADER_BALANCE_SLOW);
    cr_expect_not(leader_balance_may_go_to(other, slow->identity.store));
    cr_expect_eq(fake_env_metric(&trio.hosts[0].fake, "shardhost_leader_evacuations_total"), 1);
    for (size_t i = 0; i < 32; i++) {
        cr_expect_eq(trio_leader(&trio, 0), leader);
        cr_expect_eq(trio_put(&trio, leader, "a", "2"), NK_OK);
        trio_run(&trio, 1000);
    }
    cr_expect_eq(nk_gauge_get(&slow->metrics.penalty), 0);
    cr_expect(leader_balance_may_go_to(other, slow->identity.store));
    trio_close(&trio);
}

/* No other replica could be elected, and the current leader can still serve reads. */
Test(shardhost_leader_balance, stalled_leader_stays_if_no_successor_can_be_elected)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    trio.disk_hangs[0] = trio.disk_hangs[2] = true;
    (void)hosting_send_put(&trio.hosts[0], "b", "1");
    trio_run(&trio, 4000);
    cr_expect_eq(trio_leader(&trio, 0), 0);
    cr_expect_str_eq(trio_get(&trio, 0, "a", ""), "1");
    trio.disk_hangs[2] = false;
    trio_run(&trio, 4000);
    cr_expect_neq(trio_leader(&trio, 700), 0);
    trio_close(&trio);
}

Test(shardhost_leader_balance, uniformly_slow_disks_cause_no_transfers)
{
    struct trio trio;
    trio_open(&trio);
    for (size_t i = 0; i < 20; i++) {
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            trio.disk_hangs[at] = true;
        }
        (void)hosting_send_put(&trio.hosts[0], "a", "1");
        trio_run(&trio, 490);
        for (size_t at = 0; at < TRIO_HOSTS; at++) {
            trio.disk_hangs[at] = false;
        }
        trio_run(&trio, 10);
    }
    cr_expect_eq(trio_leader(&trio, 0), 0);
    trio_close(&trio);
}

/* Only the link between hosts 0 and 1 is slow, so host 2 should become the leader. */
Test(shardhost_leader_balance, moves_leaders_away_from_a_slow_link)
{
    struct trio trio;
    trio_open(&trio);
    for (size_t i = 0; i < 30 && trio_leader(&trio, 700) == 0; i++) {
        trio.cut[0][1] = trio.cut[1][0] = true;
        trio_run(&trio, 150);
        trio.cut[0][1] = trio.cut[1][0] = false;
        trio_run(&trio, 150);
    }
    cr_expect_eq(trio_leader(&trio, 700), 2);
    trio_close(&trio);
}

/* ---- Admin.TransferNode ---- */

static uint64_t send_transfer_node(struct trio *trio, size_t at, const char *node_id, bool may_lead)
{
    Norikv__V1__TransferNodeRequest request = NORIKV__V1__TRANSFER_NODE_REQUEST__INIT;
    request.node_id = (char *)(uintptr_t)node_id;
    request.may_lead = may_lead;
    uint64_t id = hosting_send_message(
        &trio->hosts[at], NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TRANSFER_NODE, &request.base);
    trio_run(trio, 5);
    return id;
}

static Norikv__V1__TransferNodeResponse *node_response(struct trio *trio, size_t at, uint64_t id)
{
    const Norikv__Internal__V1__ShardReply *reply = hosting_reply(&trio->hosts[at], id);
    cr_assert_not_null(reply);
    cr_assert_eq(reply->err, NK_OK, "%s", reply->message);
    return norikv__v1__transfer_node_response__unpack(NULL, reply->response.len,
                                                      reply->response.data);
}

Test(shardhost_leader_balance, drained_host_leads_no_shards)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    trio_run(&trio, 250);
    uint64_t elsewhere = send_transfer_node(&trio, 1, "n0", false);
    cr_expect_str_eq(hosting_reply(&trio.hosts[1], elsewhere)->leader_node, "n0");
    cr_expect_eq(hosting_err(&trio.hosts[1], send_transfer_node(&trio, 1, "n7", false)),
                 NK_CONFLICT);
    uint64_t early = send_transfer_node(&trio, 0, "n0", false);
    cr_expect_str_eq(hosting_reply(&trio.hosts[0], early)->leader_node, "n0", "ask again");
    trio_run(&trio, 1500);
    size_t leader = trio_leader(&trio, 0);
    cr_expect_neq(leader, 0);
    Norikv__V1__TransferNodeResponse *response =
        node_response(&trio, 0, send_transfer_node(&trio, 0, "n0", false));
    cr_expect_eq(response->handed_over, 1);
    cr_expect_eq(response->n_kept, 0);
    norikv__v1__transfer_node_response__free_unpacked(response, NULL);
    const struct host *host = trio.hosts[0].role;
    cr_expect_not(leader_balance_may_go_to(trio.hosts[leader].role, host->identity.store));
    cr_expect_eq(fake_env_metric(&trio.hosts[0].fake, "shardhost_leader_penalty"), 0,
                 "nothing is wrong with it");
    norikv__v1__transfer_node_response__free_unpacked(
        node_response(&trio, 0, send_transfer_node(&trio, 0, "n0", true)), NULL);
    trio_run(&trio, 250);
    cr_expect(leader_balance_may_go_to(trio.hosts[leader].role, host->identity.store));
    trio_close(&trio);
}

Test(shardhost_leader_balance, does_not_transfer_leaders_to_a_stopping_host)
{
    struct trio trio;
    trio_open(&trio);
    struct host *stopping = trio.hosts[2].role;
    struct host *leading = trio.hosts[0].role;
    trio_kill(&trio, 1);
    stopping->stopping = true;
    trio_run(&trio, 500);
    leader_balance_set_draining(leading, true);
    trio_run(&trio, 2000);
    cr_expect_eq(trio_leader(&trio, 0), 0);
    trio_close(&trio);
}

Test(shardhost_leader_balance, drain_reports_shards_that_cannot_be_transferred)
{
    struct trio trio;
    trio_open(&trio);
    cr_expect_eq(trio_put(&trio, 0, "a", "1"), NK_OK);
    trio_limit_disk(&trio, 1, 75);
    trio_run(&trio, 1200);
    (void)send_transfer_node(&trio, 2, "n2", false);
    (void)send_transfer_node(&trio, 0, "n0", false);
    trio_run(&trio, 10000);
    cr_expect_eq(trio_leader(&trio, 0), 0);
    Norikv__V1__TransferNodeResponse *response =
        node_response(&trio, 0, send_transfer_node(&trio, 0, "n0", false));
    cr_expect_eq(response->handed_over, 0);
    cr_assert_eq(response->n_kept, 1);
    cr_expect_eq(response->kept[0]->n_shards, 1);
    cr_expect_eq(response->kept[0]->shards[0], HOSTING_SHARD);
    cr_expect_not_null(strstr(response->kept[0]->reason, "full disks"), "%s",
                       response->kept[0]->reason);
    norikv__v1__transfer_node_response__free_unpacked(response, NULL);
    cr_expect_eq(trio_put(&trio, 0, "a", "2"), NK_OK, "it goes on");
    trio_close(&trio);
}

/* The other hosts considered the peer slow while it was down, but its new process reports no
 * penalty. */
Test(shardhost_leader_balance, does_not_transfer_leaders_to_a_slow_peer)
{
    struct trio trio;
    trio_open(&trio);
    trio_run(&trio, 1000);
    trio_kill(&trio, 2);
    trio_run(&trio, 5000);
    trio_start(&trio, 2);
    trio_run(&trio, 5000);
    cr_expect_eq(trio_leader(&trio, 0), 0);
    trio_close(&trio);
}

Test(shardhost_leaderships, slow_disk_condition_ends_on_an_idle_cluster)
{
    struct trio trio;
    trio_open(&trio);
    run_slowly(&trio, 0, 4);
    cr_assert_gt(fake_env_metric(&trio.hosts[0].fake, "shardhost_leader_penalty"), 0);
    trio_run(&trio, 32000);
    cr_expect_eq(fake_env_metric(&trio.hosts[0].fake, "shardhost_leader_penalty"), 0);
    trio_close(&trio);
}
