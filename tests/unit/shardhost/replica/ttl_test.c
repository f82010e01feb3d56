/* Checks that TTLs are unaffected by changes of the wall clock. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_ttl, .timeout = 20);

#define SECOND_MS ((uint64_t)1000)
#define HOUR_MS   ((uint64_t)3600000)
#define YEAR_MS   (8766 * HOUR_MS)

static void put_with_ttl(struct test_host *node, const char *key, uint64_t ttl_ms)
{
    uint64_t put = test_host_send_put_with_ttl(node, key, ttl_ms);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, put), NK_OK);
}

static bool is_live(struct test_host *node, const char *key)
{
    uint64_t get = test_host_send_get(node, key, "");
    test_host_settle(node);
    return strcmp(test_host_value(node, get), "") != 0;
}

static void advance_clock(struct test_host *node, uint64_t span_ms)
{
    fake_env_advance(&node->fake, span_ms);
    test_host_settle(node);
}

Test(shardhost_ttl, wall_clock_error_does_not_change_ttls)
{
    static const int64_t errors_ms[] = {
        (int64_t)HOUR_MS,         -(int64_t)HOUR_MS, (int64_t)YEAR_MS,
        -(int64_t)(50 * YEAR_MS), SECOND_MS / 2,
    };
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct test_host node;
        test_host_open(&node);
        uint64_t correct_ms = node.fake.wall_ms;
        node.fake.wall_ms = (uint64_t)((int64_t)correct_ms + errors_ms[i]);
        put_with_ttl(&node, "before", 10 * SECOND_MS);
        node.fake.wall_ms = correct_ms;
        put_with_ttl(&node, "after", 10 * SECOND_MS);
        advance_clock(&node, 9 * SECOND_MS);
        cr_expect(is_live(&node, "before"), "case %zu", i);
        cr_expect(is_live(&node, "after"), "case %zu", i);
        advance_clock(&node, SECOND_MS);
        cr_expect_not(is_live(&node, "before"), "case %zu", i);
        cr_expect_not(is_live(&node, "after"), "case %zu", i);
        test_host_close(&node);
    }
}

/* Simulates a machine without a real-time clock. The key is written in 1970, NTP then sets the
 * clock, and the process is killed without another write. */
Test(shardhost_ttl, logs_a_clock_change_before_restart)
{
    static const int64_t errors_ms[] = {-(int64_t)(50 * YEAR_MS), (int64_t)(50 * YEAR_MS)};
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct test_host node;
        test_host_open(&node);
        uint64_t correct_ms = node.fake.wall_ms;
        node.fake.wall_ms = (uint64_t)((int64_t)correct_ms + errors_ms[i]);
        put_with_ttl(&node, "a", HOUR_MS);
        node.fake.wall_ms = correct_ms;
        advance_clock(&node, 2 * SECOND_MS);
        test_host_restart(&node);
        advance_clock(&node, HOUR_MS - 10 * SECOND_MS);
        cr_expect(is_live(&node, "a"), "case %zu", i);
        advance_clock(&node, 10 * SECOND_MS);
        cr_expect_not(is_live(&node, "a"), "case %zu", i);
        test_host_close(&node);
    }
}

/* The key has already expired when the shard detects the clock change. Unless a new timestamp is
 * logged, log time would resume from the time of the put after a restart, and the key would
 * reappear. */
Test(shardhost_ttl, a_key_that_expired_while_the_clock_was_set_back_is_missing_after_a_restart)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, "a", SECOND_MS / 2);
    node.fake.wall_ms -= HOUR_MS;
    advance_clock(&node, SECOND_MS / 2);
    advance_clock(&node, 2 * SECOND_MS);
    test_host_restart(&node);
    test_host_settle(&node);
    cr_expect_not(is_live(&node, "a"));
    test_host_close(&node);
}

Test(shardhost_ttl, downtime_advances_log_time_but_never_reverses_it)
{
    static const struct {
        int64_t step_ms;
        bool is_live;
    } cases[] = {
        {0, true},
        {-(int64_t)HOUR_MS, true},
        {(int64_t)HOUR_MS, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        test_host_open(&node);
        put_with_ttl(&node, "short", 20 * SECOND_MS);
        put_with_ttl(&node, "long", 60 * SECOND_MS);

        /* Simulate 30 seconds of downtime. */
        node.fake.wall_ms += 30 * SECOND_MS;
        node.fake.wall_ms = (uint64_t)((int64_t)node.fake.wall_ms + cases[i].step_ms);
        test_host_restart(&node);
        test_host_settle(&node);
        cr_expect_eq(is_live(&node, "short"), cases[i].step_ms < 0, "case %zu", i);
        cr_expect_eq(is_live(&node, "long"), cases[i].is_live, "case %zu", i);
        test_host_close(&node);
    }
}

Test(shardhost_ttl, only_shards_with_ttls_log_a_clock_change)
{
    struct test_host node;
    test_host_open(&node);
    (void)test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    uint64_t before = test_host_count_entries(&node);
    node.fake.wall_ms += HOUR_MS;
    advance_clock(&node, 2 * SECOND_MS);
    cr_expect_eq(test_host_count_entries(&node), before);
    put_with_ttl(&node, "b", HOUR_MS);
    advance_clock(&node, 2 * SECOND_MS);
    cr_expect_eq(test_host_count_entries(&node), before + 1);
    node.fake.wall_ms += HOUR_MS;
    advance_clock(&node, 2 * SECOND_MS);
    advance_clock(&node, 2 * SECOND_MS);
    cr_expect_eq(test_host_count_entries(&node), before + 2,
                 "a clock change must be logged only once");
    test_host_close(&node);
}

static size_t table_count(struct test_host *node)
{
    struct nk_buf names = {0};
    sim_fs_list(node->fake.fs, "lsm/shard-3", &names);
    nk_buf_append_u8(&names, '\0');
    size_t count = 0;
    for (const char *at = (const char *)names.data; (at = strstr(at, ".sst")) != NULL; at++) {
        count++;
    }
    nk_buf_deinit(&names);
    return count;
}

/* Compaction drops expired records based on log time, so log time must advance even without
 * writes. */
Test(shardhost_ttl, reclaims_expired_records_without_writes)
{
    struct test_host node;
    test_host_open(&node);
    for (size_t i = 0; i < 400; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "key-%zu", i);
        put_with_ttl(&node, key, 100 * SECOND_MS);
    }

    /* A checkpoint follows the last flush within a second. */
    advance_clock(&node, SECOND_MS);
    uint64_t written = fake_env_metric(&node.fake, "wal_records_total");
    advance_clock(&node, 90 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), written);
    cr_expect_gt(table_count(&node), 0);
    for (size_t i = 0; i < 600 && table_count(&node) > 0; i++) {
        advance_clock(&node, SECOND_MS);
    }
    cr_expect_eq(table_count(&node), 0);
    advance_clock(&node, SECOND_MS);
    uint64_t after_reclaim = fake_env_metric(&node.fake, "wal_records_total");
    for (size_t i = 0; i < 100; i++) {
        advance_clock(&node, SECOND_MS);
    }
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), after_reclaim,
                 "an empty shard must not write to the log");
    test_host_close(&node);
}

Test(shardhost_ttl, get_returns_the_remaining_ttl)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, "a", 10 * SECOND_MS);
    (void)test_host_send_put(&node, "b", "1");
    advance_clock(&node, 3 * SECOND_MS);
    uint64_t expiring = test_host_send_get(&node, "a", "");
    uint64_t permanent = test_host_send_get(&node, "b", "");
    test_host_settle(&node);
    const Norikv__V1__GetResponse *response = test_host_get_response(&node, expiring);
    cr_assert_eq(response->n_meta, 1);
    cr_expect_str_eq(response->meta[0]->key, "ttl_ms");
    cr_expect_str_eq(response->meta[0]->value, "7000");
    cr_expect_eq(test_host_get_response(&node, permanent)->n_meta, 0);
    test_host_close(&node);
}
