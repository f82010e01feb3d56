#include <criterion/criterion.h>

#include "proto/frame.h"
#include "services/shardhost/api/watch_poll.h"
#include "tests/unit/shardhost/test_cluster.h"
#include "tests/unit/shardhost/test_watch.h"

TestSuite(shardhost_watch, .timeout = 60);

#define WATCH_POLL NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_POLL

static void put_key(struct test_host *node, const char *key, const char *value)
{
    uint64_t id = test_host_send_put(node, key, value);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, id), NK_OK);
}

static void open_with_small_history(struct test_host *node)
{
    test_host_open(node);
    node->fake.config.watch.history_bytes = 16 * NK_KIB;
    test_host_restart(node);
    test_host_settle(node);
}

Test(shardhost_watch, returns_the_matching_events_after_the_cursor)
{
    struct test_host node;
    test_host_open(&node);
    put_key(&node, "a/1", "x");
    struct test_watch_result first = test_watch_poll(&node, "a/", 0);
    cr_expect_str_eq(first.events, "PUT a/1");
    put_key(&node, "a/2", "x");
    (void)test_host_send_delete(&node, "a/1");
    (void)test_host_send_delete(&node, "a/missing");
    put_key(&node, "a0", "x");
    struct test_watch_result second = test_watch_poll(&node, "a/", first.cursor);
    cr_expect_eq(second.state, WATCH_STATE(CURRENT));
    cr_expect_str_eq(second.events, "PUT a/2, DELETE a/1");
    cr_expect_eq(second.cursor, first.cursor + 4);
    test_host_close(&node);
}

Test(shardhost_watch, holds_a_poll_until_a_key_matches_or_the_time_has_passed)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t for_a = test_watch_send(&node, "a", 0, 1000);
    uint64_t for_b = test_watch_send(&node, "b", 0, 1000);
    uint64_t canceled = test_watch_send(&node, "a", 0, 1000);
    test_host_cancel(&node, &canceled, 1);
    put_key(&node, "c", "x");
    cr_expect_null(test_host_reply(&node, for_a));
    put_key(&node, "a", "x");
    cr_expect_str_eq(test_watch_result(&node, for_a).events, "PUT a");
    cr_expect_null(test_host_reply(&node, for_b));
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_str_eq(test_watch_result(&node, for_b).events, "");
    cr_expect_eq(test_watch_result(&node, for_b).cursor, test_watch_result(&node, for_a).cursor);
    cr_expect_null(test_host_reply(&node, canceled));
    test_host_close(&node);
}

Test(shardhost_watch, a_woken_poll_returns_its_advanced_cursor)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t held = test_watch_send(&node, "a", 0, 1000);
    put_key(&node, "b", "x");
    cr_expect_null(test_host_reply(&node, held));
    uint64_t wake = test_host_send(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_WATCH_WAKE,
                                   nk_bytes_of(NULL, 0));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, wake), NK_OK);
    cr_expect_eq(test_watch_result(&node, held).cursor, test_watch_poll(&node, "a", 0).cursor);
    test_host_close(&node);
}

Test(shardhost_watch, a_held_poll_survives_the_eviction_of_other_keys)
{
    struct test_host node;
    open_with_small_history(&node);
    uint64_t matched = test_watch_send(&node, "quiet", 0, 1000);
    uint64_t unmatched = test_watch_send(&node, "silent", 0, 1000);
    test_host_tick(&node);
    (void)test_host_send_put(&node, "other", test_host_large_value());
    put_key(&node, "quiet", "x");
    cr_expect_str_eq(test_watch_result(&node, matched).events, "PUT quiet");
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_eq(test_watch_result(&node, unmatched).state, WATCH_STATE(CURRENT));
    cr_expect_eq(test_watch_poll(&node, "quiet", 0).state, WATCH_STATE(HISTORY_LOST));
    test_host_close(&node);
}

Test(shardhost_watch, a_held_poll_reports_its_cursor_while_the_history_is_overwritten)
{
    static char value[600];
    memset(value, 'v', sizeof value - 1);
    struct test_host node;
    open_with_small_history(&node);
    uint64_t held = test_watch_send(&node, "quiet", 0, 1000);
    put_key(&node, "other", value);
    cr_expect_null(test_host_reply(&node, held));
    put_key(&node, "other", value);
    cr_expect_eq(test_watch_result(&node, held).cursor, test_watch_poll(&node, "quiet", 0).cursor);
    test_host_close(&node);
}

Test(shardhost_watch, a_live_cursor_survives_the_eviction_of_other_keys_between_polls)
{
    struct test_host node;
    open_with_small_history(&node);
    put_key(&node, "quiet", "x");
    uint64_t cursor = test_watch_poll_live(&node, "quiet", 0).cursor;
    cr_assert_eq(test_host_put_many(&node, 10), 10);
    put_key(&node, "quiet", "x");
    struct test_watch_result next = test_watch_poll_live(&node, "quiet", cursor);
    cr_expect_str_eq(next.events, "PUT quiet");

    /* The earlier poll proves nothing about other ranges or older cursors. */
    put_key(&node, "other", "x");
    cr_expect_str_eq(test_watch_poll_live(&node, "other", next.cursor).events, "PUT other");
    cr_expect_str_eq(test_watch_poll_live(&node, "other", next.cursor).events, "PUT other");
    test_host_close(&node);
}

Test(shardhost_watch, a_full_response_ends_between_entries)
{
    struct test_host node;
    test_host_open(&node);
    put_key(&node, "a", test_host_large_value());
    put_key(&node, "b", test_host_large_value());
    struct test_watch_result first = test_watch_poll(&node, "", 0);
    cr_expect_str_eq(first.events, "PUT a");
    cr_expect_eq(first.state, WATCH_STATE(BEHIND));
    cr_expect(first.full);
    struct test_watch_result second = test_watch_poll(&node, "", first.cursor);
    cr_expect_str_eq(second.events, "PUT b");
    cr_expect_eq(second.state, WATCH_STATE(CURRENT));
    test_host_close(&node);
}

Test(shardhost_watch, a_poll_examines_a_limited_number_of_changes)
{
    struct test_host node;
    test_host_open(&node);
    for (size_t i = 1; i <= WATCH_POLL_CHANGES_SOFT + 1; i++) {
        (void)test_host_send_put(&node, "other", "x");
        if (i % 128 == 0) {
            test_host_settle(&node);
        }
    }
    put_key(&node, "a", "x");
    struct test_watch_result first = test_watch_poll(&node, "a", 0);
    cr_expect_str_eq(first.events, "");
    cr_expect_eq(first.state, WATCH_STATE(BEHIND));
    cr_expect(first.full);
    struct test_watch_result second = test_watch_poll(&node, "a", first.cursor);
    cr_expect_str_eq(second.events, "PUT a");
    cr_expect_eq(second.state, WATCH_STATE(CURRENT));
    cr_expect_not(second.full);
    test_host_close(&node);
}

Test(shardhost_watch, a_restart_rebuilds_the_history_after_the_last_flush)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 8), 8);
    uint64_t cursor = test_watch_poll(&node, "", 0).cursor;
    put_key(&node, "unflushed", "x");
    test_host_restart_cold(&node);
    cr_expect_eq(test_watch_poll(&node, "", 0).state, WATCH_STATE(HISTORY_LOST));
    cr_expect_str_eq(test_watch_poll(&node, "", cursor).events, "PUT unflushed");

    /* The history of a shard that has never been written to is complete. */
    node.shard = TEST_HOST_SHARD - 1;
    cr_expect_eq(test_watch_poll(&node, "", 0).state, WATCH_STATE(CURRENT));
    test_host_close(&node);
}

static struct test_watch_result poll_cluster(struct test_cluster *cluster, size_t at,
                                             uint64_t cursor)
{
    uint64_t id = test_watch_send(&cluster->hosts[at], "", cursor, 0);
    test_cluster_run(cluster, 2);
    return test_watch_result(&cluster->hosts[at], id);
}

Test(shardhost_watch, only_a_leader_with_a_lease_confirms_a_cursor)
{
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(poll_cluster(&cluster, 0, 0).state, WATCH_STATE(CURRENT));
    struct test_watch_result follower = poll_cluster(&cluster, 1, 0);
    cr_expect_eq(follower.state, WATCH_STATE(UNCONFIRMED));
    cr_expect_str_eq(follower.events, "PUT a");
    test_cluster_isolate(&cluster, 0, true);
    test_cluster_run(&cluster, 1000);
    cr_expect_eq(poll_cluster(&cluster, 0, 0).state, WATCH_STATE(UNCONFIRMED));
    test_cluster_close(&cluster);
}

Test(shardhost_watch, the_history_of_a_follower_restarts_at_a_snapshot)
{
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "before", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    uint64_t before = poll_cluster(&cluster, 2, 0).cursor;
    cr_assert_gt(before, 0);

    /* The leader does not retain the entries that the follower misses. */
    cluster.hosts[0].fake.config.raft.entry_cache_bytes = 1;
    test_cluster_isolate(&cluster, 2, true);
    test_cluster_run(&cluster, 2000);
    for (size_t i = 0; i < 10; i++) {
        cr_assert_eq(test_cluster_put(&cluster, 0, "missed", test_host_long_value()), NK_OK);
    }
    test_cluster_isolate(&cluster, 2, false);
    test_cluster_run(&cluster, 3000);
    cr_assert_eq(fake_env_metric(&cluster.hosts[2].fake, "shardhost_snapshots_installed_total"), 1);
    uint64_t after = poll_cluster(&cluster, 0, before).cursor;
    cr_assert_eq(test_cluster_put(&cluster, 0, "after", "1"), NK_OK);
    test_cluster_run(&cluster, 200);
    cr_expect_eq(poll_cluster(&cluster, 2, before).state, WATCH_STATE(HISTORY_LOST));
    cr_expect_str_eq(poll_cluster(&cluster, 2, after).events, "PUT after");
    test_cluster_close(&cluster);
}

static enum nk_err send_poll(struct test_host *node, const Norikv__Internal__V1__WatchPoll *poll)
{
    uint64_t id = test_host_send_message(node, WATCH_POLL, &poll->base);
    test_host_tick(node);
    return test_host_err(node, id);
}

Test(shardhost_watch, rejects_malformed_polls)
{
    struct test_host node;
    test_host_open(&node);
    uint8_t letters[] = "abc";
    Norikv__Internal__V1__WatchRange low = NORIKV__INTERNAL__V1__WATCH_RANGE__INIT;
    Norikv__Internal__V1__WatchRange high = NORIKV__INTERNAL__V1__WATCH_RANGE__INIT;
    low.end = high.start = (ProtobufCBinaryData){1, &letters[1]};
    Norikv__Internal__V1__WatchRange *ranges[] = {&low, &high, &high};
    uint32_t shards[] = {0, 1, 1, node.fake.config.cluster.total_shards};
    Norikv__Internal__V1__WatchPoll valid = NORIKV__INTERNAL__V1__WATCH_POLL__INIT;
    valid.ranges = ranges;
    valid.new_shard = shards;
    valid.n_ranges = valid.n_new_shard = 2;

    /* A poll with new shards is not held. */
    valid.wait_ms = 1000;
    cr_expect_eq(send_poll(&node, &valid), NK_OK);

    Norikv__Internal__V1__WatchPoll polls[] = {valid, valid, valid, valid, valid};
    polls[0].n_ranges = 0;
    polls[1].n_ranges = 3;
    polls[2].n_new_shard = 3;
    polls[3].new_shard = &shards[2];
    polls[4].shard = shards;
    polls[4].n_shard = 1;
    polls[4].n_new_shard = 0;
    for (size_t i = 0; i < NK_COUNT_OF(polls); i++) {
        cr_expect_eq(send_poll(&node, &polls[i]), NK_INVALID, "case %zu", i);
    }
    high.end = (ProtobufCBinaryData){1, &letters[0]};
    cr_expect_eq(send_poll(&node, &valid), NK_INVALID);
    test_host_close(&node);
}

/* A leader that has just been isolated still has its lease, like one whose clock was stopped. */
Test(shardhost_watch, a_barrier_trusts_the_lease_only_if_that_is_enabled)
{
    for (int is_enabled = 0; is_enabled < 2; is_enabled++) {
        static struct test_cluster cluster;
        test_cluster_open(&cluster);
        struct test_host *leader = &cluster.hosts[0];
        leader->fake.config.raft.lease_reads = is_enabled;
        cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
        uint64_t connected = test_watch_send_barrier(leader, 0, 2500);
        test_cluster_run(&cluster, 10);
        struct test_watch_result first = test_watch_result(leader, connected);
        cr_expect_eq(first.state, WATCH_STATE(CURRENT));
        cr_expect_str_eq(first.events, "PUT a");
        test_cluster_run(&cluster, 20);

        test_cluster_isolate(&cluster, 0, true);
        uint64_t brief = test_watch_send_barrier(leader, first.cursor, 20);
        uint64_t patient = test_watch_send_barrier(leader, first.cursor, 2500);
        int expected = is_enabled ? WATCH_STATE(CURRENT) : WATCH_STATE(UNCONFIRMED);
        test_cluster_run(&cluster, 30);
        cr_expect_eq((int)test_watch_result(leader, brief).state, expected);
        test_cluster_run(&cluster, 900);
        cr_expect_eq((int)test_watch_result(leader, patient).state, expected);
        test_cluster_close(&cluster);
    }
}

Test(shardhost_watch, a_change_does_not_end_the_wait_for_a_quorum)
{
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    for (int delay_ms = 0; delay_ms < 10; delay_ms++) {
        uint64_t cursor = test_watch_poll_live(leader, "", 0).cursor;
        (void)test_host_send_put(leader, "a", "2");
        test_cluster_run(&cluster, delay_ms);
        uint64_t barrier = test_watch_send_barrier(leader, cursor, 2500);
        test_cluster_run(&cluster, 20);
        cr_expect_neq(test_watch_result(leader, barrier).state, WATCH_STATE(UNCONFIRMED));
    }
    test_cluster_close(&cluster);
}
