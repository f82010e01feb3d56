/* Checks that TTLs are unaffected by changes of the wall clock. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_time, .timeout = 20);

#define SECOND_MS ((uint64_t)1000)
#define HOUR_MS   ((uint64_t)3600000)
#define YEAR_MS   (8766 * HOUR_MS)

static void put_for(struct test_host *node, const char *key, uint64_t ttl_ms)
{
    uint64_t put = test_host_send_put_with_ttl(node, key, ttl_ms);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, put), NK_OK);
}

static bool lives(struct test_host *node, const char *key)
{
    uint64_t get = test_host_send_get(node, key, "");
    test_host_settle(node);
    return strcmp(test_host_value(node, get), "") != 0;
}

static void pass(struct test_host *node, uint64_t span_ms)
{
    fake_env_advance(&node->fake, span_ms);
    test_host_settle(node);
}

Test(shardhost_time, wall_clock_error_does_not_change_ttls)
{
    static const int64_t errors_ms[] = {
        (int64_t)HOUR_MS,         -(int64_t)HOUR_MS, (int64_t)YEAR_MS,
        -(int64_t)(50 * YEAR_MS), SECOND_MS / 2,
    };
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct test_host node;
        test_host_open(&node);
        uint64_t right_ms = node.fake.wall_ms;
        node.fake.wall_ms = (uint64_t)((int64_t)right_ms + errors_ms[i]);
        put_for(&node, "before", 10 * SECOND_MS);
        node.fake.wall_ms = right_ms;
        put_for(&node, "after", 10 * SECOND_MS);
        pass(&node, 9 * SECOND_MS);
        cr_expect(lives(&node, "before"), "case %zu", i);
        cr_expect(lives(&node, "after"), "case %zu", i);
        pass(&node, SECOND_MS);
        cr_expect_not(lives(&node, "before"), "case %zu", i);
        cr_expect_not(lives(&node, "after"), "case %zu", i);
        test_host_close(&node);
    }
}

/* Simulates a machine without a real-time clock. The key is written in 1970, NTP then sets the
 * clock, and the process is killed without another write. */
Test(shardhost_time, logs_a_clock_change_before_restart)
{
    static const int64_t errors_ms[] = {-(int64_t)(50 * YEAR_MS), (int64_t)(50 * YEAR_MS)};
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct test_host node;
        test_host_open(&node);
        uint64_t right_ms = node.fake.wall_ms;
        node.fake.wall_ms = (uint64_t)((int64_t)right_ms + errors_ms[i]);
        put_for(&node, "a", HOUR_MS);
        node.fake.wall_ms = right_ms;
        pass(&node, 2 * SECOND_MS);
        test_host_restart(&node);
        pass(&node, HOUR_MS - 10 * SECOND_MS);
        cr_expect(lives(&node, "a"), "case %zu", i);
        pass(&node, 10 * SECOND_MS);
        cr_expect_not(lives(&node, "a"), "case %zu", i);
        test_host_close(&node);
    }
}

/* The key has already expired when the shard detects the clock change. Without a new stamp, the
 * next start would resume from the time of the put and revive the key. */
Test(shardhost_time, a_key_that_expired_while_the_clock_was_set_back_is_missing_after_a_restart)
{
    struct test_host node;
    test_host_open(&node);
    put_for(&node, "a", SECOND_MS / 2);
    node.fake.wall_ms -= HOUR_MS;
    pass(&node, SECOND_MS / 2);
    pass(&node, 2 * SECOND_MS);
    test_host_restart(&node);
    test_host_settle(&node);
    cr_expect_not(lives(&node, "a"));
    test_host_close(&node);
}

Test(shardhost_time, downtime_counts_by_the_wall_clock_but_never_backward)
{
    static const struct {
        int64_t set_by_ms;
        bool lives;
    } cases[] = {
        {0, true},
        {-(int64_t)HOUR_MS, true},
        {(int64_t)HOUR_MS, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        test_host_open(&node);
        put_for(&node, "short", 20 * SECOND_MS);
        put_for(&node, "long", 60 * SECOND_MS);

        /* Simulate 30 seconds of downtime. */
        node.fake.wall_ms += 30 * SECOND_MS;
        node.fake.wall_ms = (uint64_t)((int64_t)node.fake.wall_ms + cases[i].set_by_ms);
        test_host_restart(&node);
        test_host_settle(&node);
        cr_expect_eq(lives(&node, "short"), cases[i].set_by_ms < 0, "case %zu", i);
        cr_expect_eq(lives(&node, "long"), cases[i].lives, "case %zu", i);
        test_host_close(&node);
    }
}

Test(shardhost_time, only_shards_with_ttls_log_a_clock_change)
{
    struct test_host node;
    test_host_open(&node);
    (void)test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    uint64_t before = fake_env_metric(&node.fake, "wal_records_total");
    node.fake.wall_ms += HOUR_MS;
    pass(&node, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), before);
    put_for(&node, "b", HOUR_MS);
    pass(&node, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), before + 1);
    node.fake.wall_ms += HOUR_MS;
    pass(&node, 2 * SECOND_MS);
    pass(&node, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), before + 2, "one is enough");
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
Test(shardhost_time, reclaims_expired_records_without_writes)
{
    struct test_host node;
    test_host_open(&node);
    for (size_t i = 0; i < 400; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "key-%zu", i);
        put_for(&node, key, 100 * SECOND_MS);
    }
    uint64_t written = fake_env_metric(&node.fake, "wal_records_total");
    pass(&node, 90 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), written);
    cr_expect_gt(table_count(&node), 0);
    for (size_t i = 0; i < 600 && table_count(&node) > 0; i++) {
        pass(&node, SECOND_MS);
    }
    cr_expect_eq(table_count(&node), 0);
    uint64_t moved = fake_env_metric(&node.fake, "wal_records_total");
    for (size_t i = 0; i < 100; i++) {
        pass(&node, SECOND_MS);
    }
    cr_expect_eq(fake_env_metric(&node.fake, "wal_records_total"), moved, "there is no more");
    test_host_close(&node);
}

Test(shardhost_time, get_returns_the_remaining_ttl)
{
    struct test_host node;
    test_host_open(&node);
    put_for(&node, "a", 10 * SECOND_MS);
    (void)test_host_send_put(&node, "b", "1");
    pass(&node, 3 * SECOND_MS);
    uint64_t expiring = test_host_send_get(&node, "a", "");
    uint64_t lasting = test_host_send_get(&node, "b", "");
    test_host_settle(&node);
    const Norikv__V1__GetResponse *response = test_host_get_response(&node, expiring);
    cr_assert_eq(response->n_meta, 1);
    cr_expect_str_eq(response->meta[0]->key, "ttl_ms");
    cr_expect_str_eq(response->meta[0]->value, "7000");
    cr_expect_eq(test_host_get_response(&node, lasting)->n_meta, 0);
    test_host_close(&node);
}
