/* Checks that TTLs are unaffected by changes of the wall clock. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_time, .timeout = 20);

#define SECOND_MS ((uint64_t)1000)
#define HOUR_MS   ((uint64_t)3600000)
#define YEAR_MS   (8766 * HOUR_MS)

static void put_for(struct hosting *hosting, const char *key, uint64_t ttl_ms)
{
    uint64_t put = hosting_send_put_for(hosting, key, ttl_ms);
    hosting_settle(hosting);
    cr_assert_eq(hosting_err(hosting, put), NK_OK);
}

static bool lives(struct hosting *hosting, const char *key)
{
    uint64_t get = hosting_send_get(hosting, key, "");
    hosting_settle(hosting);
    return strcmp(hosting_value(hosting, get), "") != 0;
}

static void pass(struct hosting *hosting, uint64_t span_ms)
{
    fake_env_advance(&hosting->fake, span_ms);
    hosting_settle(hosting);
}

Test(shardhost_time, wall_clock_error_does_not_change_ttls)
{
    static const int64_t errors_ms[] = {
        (int64_t)HOUR_MS,         -(int64_t)HOUR_MS, (int64_t)YEAR_MS,
        -(int64_t)(50 * YEAR_MS), SECOND_MS / 2,
    };
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct hosting hosting;
        hosting_open(&hosting);
        uint64_t right_ms = hosting.fake.wall_ms;
        hosting.fake.wall_ms = (uint64_t)((int64_t)right_ms + errors_ms[i]);
        put_for(&hosting, "before", 10 * SECOND_MS);
        hosting.fake.wall_ms = right_ms;
        put_for(&hosting, "after", 10 * SECOND_MS);
        pass(&hosting, 9 * SECOND_MS);
        cr_expect(lives(&hosting, "before"), "case %zu", i);
        cr_expect(lives(&hosting, "after"), "case %zu", i);
        pass(&hosting, SECOND_MS);
        cr_expect_not(lives(&hosting, "before"), "case %zu", i);
        cr_expect_not(lives(&hosting, "after"), "case %zu", i);
        hosting_close(&hosting);
    }
}

/* Simulates a machine without a real-time clock. The key is written in 1970, NTP then sets the
 * clock, and the process is killed without another write. */
Test(shardhost_time, logs_a_clock_change_before_restart)
{
    static const int64_t errors_ms[] = {-(int64_t)(50 * YEAR_MS), (int64_t)(50 * YEAR_MS)};
    for (size_t i = 0; i < NK_COUNT_OF(errors_ms); i++) {
        struct hosting hosting;
        hosting_open(&hosting);
        uint64_t right_ms = hosting.fake.wall_ms;
        hosting.fake.wall_ms = (uint64_t)((int64_t)right_ms + errors_ms[i]);
        put_for(&hosting, "a", HOUR_MS);
        hosting.fake.wall_ms = right_ms;
        pass(&hosting, 2 * SECOND_MS);
        hosting_restart(&hosting);
        pass(&hosting, HOUR_MS - 10 * SECOND_MS);
        cr_expect(lives(&hosting, "a"), "case %zu", i);
        pass(&hosting, 10 * SECOND_MS);
        cr_expect_not(lives(&hosting, "a"), "case %zu", i);
        hosting_close(&hosting);
    }
}

/* The key has already expired when the shard detects the clock change. Without a new stamp, the
 * next start would resume from the time of the put and revive the key. */
Test(shardhost_time, a_key_that_expired_while_the_clock_was_set_back_is_missing_after_a_restart)
{
    struct hosting hosting;
    hosting_open(&hosting);
    put_for(&hosting, "a", SECOND_MS / 2);
    hosting.fake.wall_ms -= HOUR_MS;
    pass(&hosting, SECOND_MS / 2);
    pass(&hosting, 2 * SECOND_MS);
    hosting_restart(&hosting);
    hosting_settle(&hosting);
    cr_expect_not(lives(&hosting, "a"));
    hosting_close(&hosting);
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
        struct hosting hosting;
        hosting_open(&hosting);
        put_for(&hosting, "short", 20 * SECOND_MS);
        put_for(&hosting, "long", 60 * SECOND_MS);

        /* Simulate 30 seconds of downtime. */
        hosting.fake.wall_ms += 30 * SECOND_MS;
        hosting.fake.wall_ms = (uint64_t)((int64_t)hosting.fake.wall_ms + cases[i].set_by_ms);
        hosting_restart(&hosting);
        hosting_settle(&hosting);
        cr_expect_eq(lives(&hosting, "short"), cases[i].set_by_ms < 0, "case %zu", i);
        cr_expect_eq(lives(&hosting, "long"), cases[i].lives, "case %zu", i);
        hosting_close(&hosting);
    }
}

Test(shardhost_time, only_shards_with_ttls_log_a_clock_change)
{
    struct hosting hosting;
    hosting_open(&hosting);
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    uint64_t before = fake_env_metric(&hosting.fake, "wal_records_total");
    hosting.fake.wall_ms += HOUR_MS;
    pass(&hosting, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), before);
    put_for(&hosting, "b", HOUR_MS);
    pass(&hosting, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), before + 1);
    hosting.fake.wall_ms += HOUR_MS;
    pass(&hosting, 2 * SECOND_MS);
    pass(&hosting, 2 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), before + 2, "one is enough");
    hosting_close(&hosting);
}

static size_t table_count(struct hosting *hosting)
{
    struct nk_buf names = {0};
    sim_fs_list(hosting->fake.fs, "lsm/shard-3", &names);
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
    struct hosting hosting;
    hosting_open(&hosting);
    for (size_t i = 0; i < 400; i++) {
        char key[24];
        (void)snprintf(key, sizeof key, "key-%zu", i);
        put_for(&hosting, key, 100 * SECOND_MS);
    }
    uint64_t written = fake_env_metric(&hosting.fake, "wal_records_total");
    pass(&hosting, 90 * SECOND_MS);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), written);
    cr_expect_gt(table_count(&hosting), 0);
    for (size_t i = 0; i < 600 && table_count(&hosting) > 0; i++) {
        pass(&hosting, SECOND_MS);
    }
    cr_expect_eq(table_count(&hosting), 0);
    uint64_t moved = fake_env_metric(&hosting.fake, "wal_records_total");
    for (size_t i = 0; i < 100; i++) {
        pass(&hosting, SECOND_MS);
    }
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), moved, "there is no more");
    hosting_close(&hosting);
}

Test(shardhost_time, get_returns_the_remaining_ttl)
{
    struct hosting hosting;
    hosting_open(&hosting);
    put_for(&hosting, "a", 10 * SECOND_MS);
    (void)hosting_send_put(&hosting, "b", "1");
    pass(&hosting, 3 * SECOND_MS);
    uint64_t expiring = hosting_send_get(&hosting, "a", "");
    uint64_t lasting = hosting_send_get(&hosting, "b", "");
    hosting_settle(&hosting);
    const Norikv__V1__GetResponse *response = hosting_get_response(&hosting, expiring);
    cr_assert_eq(response->n_meta, 1);
    cr_expect_str_eq(response->meta[0]->key, "ttl_ms");
    cr_expect_str_eq(response->meta[0]->value, "7000");
    cr_expect_eq(hosting_get_response(&hosting, lasting)->n_meta, 0);
    hosting_close(&hosting);
}
