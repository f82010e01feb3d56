/* Tests how a leader renews and revokes the leases of keyspaces. */

#include <criterion/criterion.h>

#include "services/shardhost/maintenance/lease_table.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/copy_space.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_keyspace.h"

TestSuite(shardhost_leases, .timeout = 120);

#define OP(name)   NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_KEYSPACE_##name
#define WRITE(...) test_write_txn(TEST_OPS(__VA_ARGS__))
#define RENEW(id)  test_write_number(KEYSPACE_COMMAND(RENEW_LEASE), id)
#define REVOKE(id) test_write_number(KEYSPACE_COMMAND(REVOKE_LEASE), id)

static uint64_t send_to(struct test_host *node, const char *keyspace, write_message *request)
{
    request->keyspace = test_host_key(node, keyspace);
    return test_host_send_message(node, OP(WRITE), &request->base);
}

static uint64_t send_write(struct test_host *node, write_message *request)
{
    return send_to(node, "default", request);
}

static uint64_t send_read(struct test_host *node, read_message *request)
{
    request->keyspace = test_host_key(node, "default");
    bool is_poll = request->query_case == KEYSPACE_QUERY(EVENTS);
    return test_host_send_message(node, is_poll ? OP(POLL) : OP(READ), &request->base);
}

static const response_message *response_of(struct test_host *node, uint64_t id)
{
    cr_assert_eq(test_host_err(node, id), NK_OK, "%s", test_host_reply(node, id)->message);
    return test_keyspace_unpack(nk_bytes_of_binary(test_host_reply(node, id)->response));
}

static const response_message *await_response(struct test_host *node, uint64_t id)
{
    test_host_settle(node);
    return response_of(node, id);
}

static void run_for(struct test_host *node, uint64_t span_ms)
{
    test_host_settle(node);
    for (uint64_t i = 0; i < span_ms / 50; i++) {
        fake_env_advance(&node->fake, 50);
        test_host_settle(node);
    }
}

/* Runs the event loop, but no job. */
static void run_stalled(struct test_host *node, uint64_t span_ms)
{
    test_host_tick(node);
    for (uint64_t i = 0; i < span_ms / 50; i++) {
        fake_env_advance(&node->fake, 50);
        test_host_tick(node);
    }
}

static struct replica *replica_of(struct test_host *node)
{
    return ((struct host *)node->role)->by_shard[node->shard];
}

static uint64_t count_local_leases(struct test_host *node)
{
    return await_response(node, send_read(node, test_read_status()))->status->leases;
}

static const response_message *read_leader(struct test_cluster *cluster, read_message *request)
{
    struct test_host *leader = &cluster->hosts[test_cluster_leader(cluster, 5000)];
    uint64_t id = send_read(leader, request);
    test_cluster_run(cluster, 100);
    return response_of(leader, id);
}

static uint64_t count_leases(struct test_cluster *cluster)
{
    return read_leader(cluster, test_read_status())->status->leases;
}

Test(shardhost_leases, a_key_of_the_maximum_size_can_have_a_lease)
{
    static char key[NK_KEYSPACE_KEY_BYTES_MAX + 1];
    memset(key, 'k', NK_KEYSPACE_KEY_BYTES_MAX);
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    (void)send_write(leader, test_write_grant(1, 60));
    uint64_t id = send_write(leader, WRITE({.put = key, .value = "1", .lease = 1}));
    test_cluster_run(&cluster, 100);
    cr_expect_eq(test_host_err(leader, id), NK_OK);
    test_cluster_close(&cluster);
}

/* ---- Renewals ---- */

Test(shardhost_leases, renewing_ten_thousand_leases_writes_nothing)
{
    struct test_host node;
    test_host_open(&node);
    for (int64_t lease = 1; lease <= 10000; lease++) {
        (void)send_write(&node, test_write_grant(lease % 2 == 0 ? lease : -lease, 3));
        if (lease % 100 == 0) {
            test_host_settle(&node);
        }
    }
    (void)send_write(&node, WRITE({.put = "a", .value = "1"}));
    run_for(&node, 2500);
    struct raftlog_stats *stats = raftlog_stats(replica_of(&node)->host->log);
    uint64_t logged_bytes = nk_counter_get(&stats->bytes);
    uint64_t id = 0;
    for (int64_t lease = 1; lease <= 10000; lease++) {
        id = send_write(&node, RENEW(lease % 2 == 0 ? lease : -lease));
    }
    run_for(&node, 2900);
    cr_expect(response_of(&node, id)->lease->granted_ttl_s == 3 &&
              response_of(&node, id)->revision == 2);
    cr_expect_eq(nk_counter_get(&stats->bytes), logged_bytes);
    cr_expect_eq(count_local_leases(&node), 10000);
    run_for(&node, 400);
    cr_expect_eq(count_local_leases(&node), 0);
    test_host_close(&node);
}

Test(shardhost_leases, an_isolated_leader_acknowledges_no_renewal_after_its_own_lease)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    (void)send_write(leader, test_write_grant(1, 5));
    test_cluster_run(&cluster, 100);
    cluster.cut[0][1] = cluster.cut[0][2] = true;
    test_cluster_run(&cluster, leader->fake.config.raft.lease_ms);
    cr_assert(replica_of(leader)->is_leader);
    uint64_t id = send_write(leader, RENEW(1));
    test_cluster_run(&cluster, 900);
    cr_expect_eq(test_host_err(leader, id), NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, renewals_wait_neither_for_the_disk_nor_for_memory)
{
    struct test_host node;
    test_host_open_tables(&node);
    (void)await_response(&node, send_write(&node, test_write_grant(1, 3)));
    (void)await_response(&node, send_write(&node, test_write_grant(2, 3)));
    cr_assert_eq(test_host_put_many(&node, 8), 8);
    (void)test_host_send_put(&node, "native", "1");
    uint64_t pending_bytes = node.fake.config.memory.pending_bytes;
    node.fake.config.memory.pending_bytes = 0;
    for (size_t i = 0; i < 10; i++) {
        uint64_t id = send_write(&node, RENEW(1));
        run_stalled(&node, 1000);
        cr_assert_eq(response_of(&node, id)->lease->granted_ttl_s, 3);
    }
    node.fake.config.memory.pending_bytes = pending_bytes;
    run_for(&node, 500);
    cr_expect_eq(count_local_leases(&node), 1);
    test_host_close(&node);
}

Test(shardhost_leases, a_renewal_after_the_decision_waits_for_the_revocation)
{
    struct test_host node;
    test_host_open(&node);
    (void)await_response(&node, send_write(&node, test_write_grant(1, 2)));
    run_for(&node, 1900);
    run_stalled(&node, 400);
    uint64_t id = send_write(&node, RENEW(1));
    run_stalled(&node, 100);
    cr_expect_null(test_host_reply(&node, id));
    cr_expect_eq(await_response(&node, id)->error, KEYSPACE_ERROR(LEASE_NOT_FOUND));
    test_host_close(&node);
}

Test(shardhost_leases, a_renewal_is_not_served_again_until_a_large_revocation_has_ended)
{
    struct test_host node;
    test_host_open_leading(&node);
    (void)send_write(&node, test_write_grant(1, 100));
    (void)send_write(&node, test_write_grant(2, 100));
    for (int i = 0; i < 50; i++) {
        (void)send_write(&node,
                         WRITE({.put = test_keyspace_printf("%d", i), .value = "v", .lease = 1}));
    }
    run_for(&node, 100);
    write_message *revocation = REVOKE(1);
    revocation->step_keys = node.fake.config.limits.step_keys = 1;
    (void)send_write(&node, revocation);
    while (kv_deletion_count(replica_of(&node)->kv) == 0) {
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
    }
    uint64_t revoked = send_write(&node, RENEW(1));
    uint64_t other = send_write(&node, RENEW(2));
    test_host_tick(&node);
    cr_expect_eq(response_of(&node, other)->lease->granted_ttl_s, 100);
    cr_expect_null(test_host_reply(&node, revoked));
    cr_expect(nk_list_empty(&replica_of(&node)->requests.awaiting_apply));
    run_for(&node, 500);
    cr_expect_str_eq(test_keyspace_format(response_of(&node, revoked)), "LEASE_NOT_FOUND");
    test_host_close(&node);
}

/* Creates a keyspace whose lease 1 needs about 1.4 MB for the events of its revocation. */
static void fill_lease(struct test_host *node, const char *keyspace)
{
    static struct test_op ops[1000];
    (void)await_response(node, send_to(node, keyspace, test_write_grant(1, 1000)));
    for (size_t first = 0; first <= NK_KEYSPACE_READ_KEYS_MAX; first += NK_COUNT_OF(ops)) {
        for (size_t i = 0; i < NK_COUNT_OF(ops); i++) {
            ops[i] = (struct test_op){
                .put = test_keyspace_printf("%zu", first + i), .value = "v", .lease = 1};
        }
        uint64_t id = send_to(node, keyspace, test_write_txn(ops, NK_COUNT_OF(ops)));
        run_for(node, 100);
        cr_assert_eq(response_of(node, id)->error, 0);
    }
}

static uint64_t revoke_in_steps(struct test_host *node, const char *keyspace)
{
    write_message *revocation = REVOKE(1);
    revocation->step_keys = node->fake.config.limits.step_keys;
    return send_to(node, keyspace, revocation);
}

Test(shardhost_leases, concurrent_revocations_do_not_count_on_the_same_disk_space)
{
    struct test_host node;
    test_host_open_leading(&node);
    const char *names[] = {"a", "b"};
    fill_lease(&node, names[0]);
    fill_lease(&node, names[1]);
    const struct host *host = replica_of(&node)->host;
    sim_fs_limit_space(node.fake.fs, 100 * NK_MIB);
    run_for(&node, 2000);
    sim_fs_take_space(node.fake.fs, (uint64_t)copy_space_spare_bytes(host) +
                                        disk_margin_bytes(&host->disk) - 2 * NK_MIB);
    run_for(&node, 2000);
    uint64_t ids[] = {revoke_in_steps(&node, names[0]), revoke_in_steps(&node, names[1])};
    run_for(&node, 2000);
    size_t rejected = response_of(&node, ids[1])->error == KEYSPACE_ERROR(NO_SPACE);
    cr_assert_eq(response_of(&node, ids[rejected])->error, KEYSPACE_ERROR(NO_SPACE));
    uint64_t alone = revoke_in_steps(&node, names[rejected]);
    run_for(&node, 2000);
    cr_expect_eq(response_of(&node, alone)->error, KEYSPACE_ERROR(NONE));
    test_host_close(&node);
}

/* The log has a revocation, a grant of the same ID, and a much later expiration of the first
 * lease, which also revokes the second one. */
Test(shardhost_leases, a_late_expiration_does_not_revoke_an_acknowledged_renewal)
{
    struct test_host node;
    test_host_open(&node);
    node.timeout_ms = 10000;
    (void)await_response(&node, send_write(&node, test_write_grant(1, 2)));
    (void)send_write(&node, REVOKE(1));
    uint64_t grant = send_write(&node, test_write_grant(1, 1));
    run_stalled(&node, 2500);
    while (test_host_reply(&node, grant) == NULL) {
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
    }
    cr_assert_not_null(replica_of(&node)->leases.table);
    cr_expect_eq(await_response(&node, send_write(&node, RENEW(1)))->error,
                 KEYSPACE_ERROR(LEASE_NOT_FOUND));
    test_host_close(&node);
}

Test(shardhost_leases, queries_report_the_deadlines_of_the_leader)
{
    struct test_host node;
    test_host_open(&node);
    for (int64_t lease = 1; lease <= 3; lease++) {
        (void)send_write(&node, test_write_grant(lease, 10));
    }
    run_for(&node, 2000);
    (void)send_write(&node, RENEW(1));
    (void)send_write(&node, REVOKE(3));
    run_for(&node, 100);
    cr_expect_eq(await_response(&node, send_read(&node, test_read_lease(1)))->lease->remaining_ms,
                 9900);
    read_message *list = test_read_status();
    list->query_case = KEYSPACE_QUERY(LIST_LEASES);
    const response_message *response = await_response(&node, send_read(&node, list));
    cr_assert_eq(response->n_lease_ids, 2);
    cr_expect(response->lease_ids[0] == 2 && response->lease_ids[1] == 1);
    test_host_close(&node);
}

/* ---- Outages ---- */

Test(shardhost_leases, live_clients_keep_their_leases_after_an_outage)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    for (int64_t lease = 1; lease <= 201; lease++) {
        (void)send_write(&cluster.hosts[0], test_write_grant(lease, 12));
    }
    test_cluster_run(&cluster, 11000);
    cr_assert_eq(count_leases(&cluster), 201);
    test_cluster_isolate(&cluster, 0, true);
    test_cluster_isolate(&cluster, 1, true);
    test_cluster_run(&cluster, 800);
    uint64_t poll = send_read(&cluster.hosts[0], test_read_events(2, 0));
    test_cluster_kill(&cluster, 1);
    test_cluster_run(&cluster, 15000);
    cr_expect_eq(test_host_err(&cluster.hosts[0], poll), NK_NOT_LEADER);
    test_cluster_start(&cluster, 1);
    test_cluster_isolate(&cluster, 0, false);
    test_cluster_isolate(&cluster, 1, false);

    /* The clients need a few seconds to reconnect, and one of them never does. */
    test_cluster_run(&cluster, 6000);
    cr_expect_eq(count_leases(&cluster), 201);
    struct test_host *leader = &cluster.hosts[test_cluster_leader(&cluster, 5000)];
    for (int64_t lease = 1; lease <= 200; lease++) {
        (void)send_write(leader, RENEW(lease));
    }
    test_cluster_run(&cluster, 11000);
    cr_expect_eq(count_leases(&cluster), 200);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, a_sole_voter_restarts_the_ttls_after_a_pause_or_a_restart)
{
    for (size_t restarts = 0; restarts < 2; restarts++) {
        struct test_host node;
        test_host_open(&node);
        (void)send_write(&node, test_write_grant(1, 20));
        run_for(&node, 19000);
        fake_env_advance(&node.fake, 30000);
        if (restarts) {
            test_host_restart(&node);
        }
        run_for(&node, 19900);
        cr_expect_eq(count_local_leases(&node), 1);
        run_for(&node, 600);
        cr_expect_eq(count_local_leases(&node), 0);
        test_host_close(&node);
    }
}

/* ---- Leader transfers ---- */

static void transfer(struct test_cluster *cluster, size_t from, size_t to)
{
    cr_assert_eq(replica_transfer_leadership(replica_of(&cluster->hosts[from]),
                                             replica_of(&cluster->hosts[to])->replica_id),
                 NK_OK);
}

Test(shardhost_leases, a_transfer_hands_over_the_remaining_times)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 5));
    (void)send_write(&cluster.hosts[0], test_write_grant(2, 5));
    test_cluster_run(&cluster, 500);
    for (size_t second = 0; second < 9; second++) {
        size_t at = test_cluster_leader(&cluster, 0);
        if (second == 3) {
            (void)send_write(&cluster.hosts[at], RENEW(1));
            test_cluster_run(&cluster, 4);
        }
        transfer(&cluster, at, (at + 1) % TEST_CLUSTER_HOSTS);
        uint64_t late = send_write(&cluster.hosts[at], RENEW(2));
        test_cluster_run(&cluster, 750);
        cr_expect_eq(test_host_err(&cluster.hosts[at], late), NK_NOT_LEADER);
        cr_expect_eq(count_leases(&cluster), second < 5 ? 2 : second < 8 ? 1 : 0, "%zu", second);
        test_cluster_run(&cluster, 150);
    }
    test_cluster_close(&cluster);
}

Test(shardhost_leases, the_times_reach_a_follower_that_is_elected_instead_of_the_successor)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 5));
    test_cluster_run(&cluster, 3000);
    test_cluster_isolate(&cluster, 1, true);
    transfer(&cluster, 0, 1);
    test_cluster_run(&cluster, 10);

    /* The late times of an earlier leader do not replace them. */
    Norikv__Internal__V1__LeaseHandover late = NORIKV__INTERNAL__V1__LEASE_HANDOVER__INIT;
    late.shard = TEST_HOST_SHARD;
    cr_assert(lease_table_receive_handover(cluster.hosts[2].role, &late));
    replica_campaign(replica_of(&cluster.hosts[2]));
    cr_assert_eq(test_cluster_leader(&cluster, 500), 2);
    test_cluster_run(&cluster, 3000);
    cr_expect_eq(count_leases(&cluster), 0);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, the_times_outlast_a_term_without_a_leader)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
    test_cluster_run(&cluster, 8000);
    raft_term term = replica_of(&cluster.hosts[0])->term;

    /* The successor requests votes, but cannot persist its own. */
    cluster.disk_stalled[1] = true;
    transfer(&cluster, 0, 1);
    test_cluster_run(&cluster, 10);
    replica_campaign(replica_of(&cluster.hosts[2]));
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_cluster_leader(&cluster, 0), 2);
    cr_assert_eq(replica_of(&cluster.hosts[2])->term, term + 2);
    cr_expect_lt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 2100);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, the_times_do_not_undo_a_renewal_by_a_later_leader)
{
    for (size_t resigns_at_once = 0; resigns_at_once < 2; resigns_at_once++) {
        struct test_cluster cluster;
        test_cluster_open(&cluster);
        (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
        test_cluster_run(&cluster, 8000);
        transfer(&cluster, 0, 1);
        test_cluster_run(&cluster, 50);
        uint64_t renewal = send_write(&cluster.hosts[1], RENEW(1));
        test_cluster_run(&cluster, 50);
        cr_assert_eq(test_host_err(&cluster.hosts[1], renewal), NK_OK);

        /* A leader that resigns without a successor hands over nothing. */
        const struct raft_event resign = {.type = RAFT_EVENT_RESIGN};
        cr_assert_eq(replica_step(replica_of(&cluster.hosts[1]), &resign, NULL), NK_OK);
        test_cluster_run(&cluster, 1);
        replica_campaign(replica_of(&cluster.hosts[2]));
        while (!replica_of(&cluster.hosts[2])->is_leader) {
            test_cluster_run(&cluster, 1);
        }
        if (resigns_at_once) {
            transfer(&cluster, 2, 0);
        }
        test_cluster_run(&cluster, 100);
        cr_assert_eq(test_cluster_leader(&cluster, 0), resigns_at_once ? 0 : 2);
        cr_expect_gt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 9000);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_leases, a_leader_that_resigns_at_once_passes_the_times_on)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
    test_cluster_run(&cluster, 8000);
    transfer(&cluster, 0, 1);
    while (!replica_of(&cluster.hosts[1])->is_leader) {
        test_cluster_run(&cluster, 1);
    }
    transfer(&cluster, 1, 2);
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_cluster_leader(&cluster, 0), 2);
    cr_expect_lt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 2100);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, leases_with_the_same_id_keep_the_times_of_their_keyspaces)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_to(&cluster.hosts[0], "neighbor", test_write_grant(1, 10));
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 20));
    test_cluster_run(&cluster, 8000);
    transfer(&cluster, 0, 1);
    test_cluster_run(&cluster, 3000);
    uint64_t remaining_ms = read_leader(&cluster, test_read_lease(1))->lease->remaining_ms;
    cr_expect(remaining_ms > 8000 && remaining_ms < 9500);
    uint64_t id = send_to(&cluster.hosts[1], "neighbor", RENEW(1));
    test_cluster_run(&cluster, 100);
    cr_expect_eq(response_of(&cluster.hosts[1], id)->error, KEYSPACE_ERROR(LEASE_NOT_FOUND));
    test_cluster_close(&cluster);
}

Test(shardhost_leases, a_transfer_that_turns_into_an_outage_restarts_the_ttls)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
    test_cluster_run(&cluster, 8000);
    transfer(&cluster, 0, 1);
    for (size_t is_stalled = 2; is_stalled-- > 0;) {
        for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
            cluster.disk_stalled[at] = is_stalled;
        }
        test_cluster_run(&cluster, 1500);
    }
    cr_expect_gt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 8000);
    test_cluster_close(&cluster);
}

/* Grants a lease of 10 s, and pauses all hosts for 5 s during a transfer from host 0 to host 1. */
static void pause_during_transfer(struct test_cluster *cluster)
{
    /* During its first minute, a replica also considers the clocks of the other voters. */
    (void)send_write(&cluster->hosts[0], WRITE({.put = "a", .value = "1"}));
    test_cluster_run(cluster, 61000);
    (void)send_write(&cluster->hosts[0], test_write_grant(1, 10));
    test_cluster_run(cluster, 3000);
    struct replica *leader = replica_of(&cluster->hosts[0]);
    struct log_time sent = {replica_time_ms(leader), leader->term};
    transfer(cluster, 0, 1);
    test_host_tick(&cluster->hosts[0]);

    /* After a pause, the successor reads the last append, and then the resignation. */
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        fake_env_advance(&cluster->hosts[at].fake, 5000);
    }
    struct replica *successor = replica_of(&cluster->hosts[1]);
    log_clock_follow(&successor->clock, sent, raft_fresh_ms(successor->raft) * NK_US_PER_MS,
                     host_now_us(successor->host));
}

Test(shardhost_leases, a_delayed_append_does_not_hide_an_outage_during_a_transfer)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    pause_during_transfer(&cluster);
    cr_assert_eq(test_cluster_leader(&cluster, 800), 1);
    test_cluster_run(&cluster, 50);
    cr_expect_gt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 9000);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, times_that_are_passed_on_do_not_hide_an_outage)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    pause_during_transfer(&cluster);
    struct replica *second = replica_of(&cluster.hosts[1]);
    struct replica *third = replica_of(&cluster.hosts[2]);
    while (!second->is_leader) {
        test_cluster_run(&cluster, 1);
    }

    /* The third replica receives an append that it knows to be recent. */
    transfer(&cluster, 1, 2);
    while (third->clock.terms[0] != second->term) {
        test_cluster_run(&cluster, 1);
    }
    uint64_t now_us = host_now_us(third->host);
    log_clock_follow(&third->clock, (struct log_time){replica_time_ms(second), second->term},
                     now_us, now_us);
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_cluster_leader(&cluster, 0), 2);
    cr_expect_gt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 9000);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, an_earlier_step_back_of_log_time_is_not_mistaken_for_an_outage)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], WRITE({.put = "a", .value = "1"}));
    test_cluster_run(&cluster, 61000);

    /* The successor has counted an outage that the other replicas have not. */
    replica_of(&cluster.hosts[1])->clock.synced.time.log_ms += 7000;
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
    test_cluster_run(&cluster, 8000);
    transfer(&cluster, 0, 1);
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_cluster_leader(&cluster, 0), 1);
    cr_expect_lt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 2100);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, a_transfer_right_after_a_pause_restarts_the_ttls)
{
    struct test_cluster cluster;
    test_cluster_open(&cluster);
    (void)send_write(&cluster.hosts[0], test_write_grant(1, 10));
    test_cluster_run(&cluster, 3000);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        fake_env_advance(&cluster.hosts[at].fake, 5000);
    }
    transfer(&cluster, 0, 1);
    test_cluster_run(&cluster, 100);
    cr_expect_gt(read_leader(&cluster, test_read_lease(1))->lease->remaining_ms, 9000);
    test_cluster_close(&cluster);
}

/* ---- Loading ---- */

Test(shardhost_leases, leaders_do_not_return_to_a_host_that_keeps_being_isolated)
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
    test_cluster_run(&cluster, 10000);
    for (size_t at = 0; at < TEST_CLUSTER_HOSTS; at++) {
        struct test_host *node = &cluster.hosts[at];
        for (node->shard = TEST_HOST_SHARD; node->shard < 15; node->shard++) {
            (void)send_write(node, WRITE({.put = "a", .value = "1"}));
        }
    }
    test_cluster_run(&cluster, 1000);
    const struct host *isolated = cluster.hosts[2].role;
    for (size_t outages = 1; outages <= 3; outages++) {
        test_cluster_isolate(&cluster, 2, true);
        test_cluster_run(&cluster, 2000);
        test_cluster_isolate(&cluster, 2, false);
        test_cluster_run(&cluster, 38000);
        cr_expect_eq(isolated->totals.leader_count, outages == 1 ? 4 : 0, "after %zu", outages);
    }
    test_cluster_run(&cluster, 45000);
    cr_expect_eq(isolated->totals.leader_count, 4);
    test_cluster_close(&cluster);
}

Test(shardhost_leases, commands_that_are_applied_during_a_load_are_not_lost)
{
    struct test_host node;
    test_host_open(&node);
    (void)await_response(&node, send_write(&node, test_write_grant(1, 5)));
    (void)await_response(&node, send_write(&node, test_write_grant(2, 5)));

    /* The group commit of these commands completes before the load. */
    (void)send_write(&node, REVOKE(1));
    (void)send_write(&node, test_write_grant(3, 5));
    test_host_tick(&node);
    lease_table_forget(replica_of(&node));
    lease_table_schedule(replica_of(&node));
    (void)fake_env_run_jobs(&node.fake);
    uint64_t ids[] = {send_write(&node, RENEW(1)), send_write(&node, RENEW(2)),
                      send_write(&node, RENEW(3))};
    for (size_t i = 0; i < NK_COUNT_OF(ids); i++) {
        cr_expect_eq(await_response(&node, ids[i])->lease != NULL, i > 0);
    }
    test_host_close(&node);
}

static void import_lease(struct test_host *node, const char *keyspace, int64_t id, int64_t ttl_s)
{
    Norikv__Internal__V1__KeyspaceCopyOptions options =
        NORIKV__INTERNAL__V1__KEYSPACE_COPY_OPTIONS__INIT;
    options.replace = true;
    chunk_message chunk = NORIKV__INTERNAL__V1__KEYSPACE_CHUNK__INIT;
    chunk.revision = 1;
    chunk.lease_id = &id;
    chunk.lease_ttl_s = &ttl_s;
    chunk.n_lease_id = chunk.n_lease_ttl_s = 1;
    write_message *steps[] = {test_write_number(KEYSPACE_COMMAND(START_COPY), 0),
                              test_write_number(KEYSPACE_COMMAND(CHUNK), 0),
                              test_write_number(KEYSPACE_COMMAND(FINISH_COPY), 0)};
    steps[0]->start_copy = steps[2]->finish_copy = &options;
    steps[1]->chunk = &chunk;
    for (size_t i = 0; i < NK_COUNT_OF(steps); i++) {
        steps[i]->copy_id = 1;
        cr_assert_eq(await_response(node, send_to(node, keyspace, steps[i]))->error, 0);
    }
}

Test(shardhost_leases, an_import_replaces_only_the_leases_of_its_keyspace)
{
    struct test_host node;
    test_host_open(&node);
    (void)send_to(&node, "neighbor", test_write_grant(1, 5));
    (void)send_write(&node, test_write_grant(1, 5));
    run_for(&node, 4000);
    import_lease(&node, "default", 2, 3);
    cr_expect_null(await_response(&node, send_write(&node, RENEW(1)))->lease);
    run_for(&node, 2900);
    cr_expect_null(await_response(&node, send_to(&node, "neighbor", RENEW(1)))->lease);
    cr_expect_eq(count_local_leases(&node), 1);
    run_for(&node, 400);
    cr_expect_eq(count_local_leases(&node), 0);

    (void)await_response(&node, send_write(&node, test_write_grant(3, 5)));
    (void)await_response(&node, send_write(&node, test_write_number(KEYSPACE_COMMAND(DROP), 1)));
    cr_expect_null(await_response(&node, send_write(&node, RENEW(3)))->lease);
    test_host_close(&node);
}

Test(shardhost_leases, the_leader_completes_a_revocation_that_was_stored_unfinished)
{
    struct test_host node;
    test_host_open(&node);
    import_lease(&node, "default", 1, 0);
    cr_expect_null(await_response(&node, send_write(&node, RENEW(1)))->lease);
    run_for(&node, 500);
    cr_expect_eq(count_local_leases(&node), 0);
    (void)await_response(&node, send_write(&node, test_write_grant(1, 5)));
    cr_expect_eq(await_response(&node, send_write(&node, RENEW(1)))->lease->granted_ttl_s, 5);
    test_host_close(&node);
}

Test(shardhost_leases, only_the_largest_keyspaces_are_denied_more_memory)
{
    struct test_host node;
    test_host_open(&node);
    node.fake.config.lsm.block_cache_bytes = 64 * NK_KIB;
    test_host_restart(&node);
    (void)send_to(&node, "neighbor", test_write_grant(1, 100));
    for (int64_t lease = 1; lease <= 1100; lease++) {
        (void)send_write(&node, test_write_grant(lease, 100));
    }
    run_for(&node, 300);
    uint64_t denied = send_write(&node, test_write_grant(-1, 100));
    cr_expect_eq(await_response(&node, send_to(&node, "neighbor", test_write_grant(2, 100)))->error,
                 0);
    cr_expect_eq(test_host_err(&node, denied), NK_BUSY);
    (void)send_write(&node, test_write_number(KEYSPACE_COMMAND(DROP), 1));
    run_for(&node, 300);
    cr_expect_eq(await_response(&node, send_write(&node, test_write_grant(-1, 100)))->error, 0);
    test_host_close(&node);
}
