/* Tests read consistency levels and the expiry of keys on reads. */

#include <criterion/criterion.h>

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_reads, .timeout = 20);

/* A restarted leader has not applied its log yet, so its tables may be minutes out of date. */
Test(shardhost_reads, serves_only_stale_reads_before_the_log_is_applied)
{
    static const struct {
        const char *consistency;
        bool waits;
    } cases[] = {
        {"", true},
        {"lease", true},
        {"linearizable", true},
        {"strong", true},
        {"bounded_staleness", true},
        {"stale_ok", false},
        {"eventual", false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct hosting hosting;
        hosting_open(&hosting);
        (void)hosting_send_put(&hosting, "a", "1");
        hosting_settle(&hosting);
        hosting_restart(&hosting);
        fake_env_advance(&hosting.fake, 600000);
        hosting_tick(&hosting);

        /* Persist the vote, which makes the replica the leader. */
        (void)fake_env_run_jobs(&hosting.fake);
        uint64_t get = hosting_send_get(&hosting, "a", cases[i].consistency);
        hosting_tick(&hosting);
        cr_expect_eq(hosting_reply(&hosting, get) == NULL, cases[i].waits, "case %zu", i);
        hosting_settle(&hosting);
        cr_expect(!cases[i].waits || strcmp(hosting_value(&hosting, get), "1") == 0, "case %zu", i);
        hosting_close(&hosting);
    }
}

Test(shardhost_reads, rejects_malformed_get)
{
    static const struct nk_bytes requests[] = {
        {(const uint8_t *)"\x0a\x02"
                          "a",
         3},
        {(const uint8_t *)"\x0a\x01"
                          "a\x12\x03"
                          "any",
         8},
    };
    struct hosting hosting;
    hosting_open(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        uint64_t get =
            hosting_send(&hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, requests[i]);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_err(&hosting, get), NK_INVALID, "case %zu", i);
    }
    hosting_close(&hosting);
}

/* ---- Expired keys ---- */

/* Writes two keys with TTLs of 500 ms and 900 ms, and advances the clock by 600 ms. */
static void open_with_expiring_keys(struct hosting *hosting)
{
    hosting_open(hosting);
    (void)hosting_send_put_for(hosting, "early", 500);
    (void)hosting_send_put_for(hosting, "late", 900);
    hosting_settle(hosting);
    fake_env_advance(&hosting->fake, 600);
    hosting_settle(hosting);
}

Test(shardhost_reads, gets_of_expired_keys_share_one_clock_entry)
{
    struct hosting hosting;
    open_with_expiring_keys(&hosting);
    uint64_t before =
        fake_env_metric(&hosting.fake, "raft_commit_index{shard_id=\"3\",node_id=\"n1\"}");
    uint64_t gets[200];
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        gets[i] = hosting_send_get(&hosting, "early", i % 2 == 0 ? "" : "linearizable");
    }
    hosting_settle(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        cr_expect_str_eq(hosting_value(&hosting, gets[i]), "", "get %zu", i);
    }
    cr_expect_eq(fake_env_metric(&hosting.fake, "raft_commit_index{shard_id=\"3\",node_id=\"n1\"}"),
                 before + 1);
    uint64_t alive = hosting_send_get(&hosting, "late", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, alive), "for a while");
    hosting_close(&hosting);
}

/* The pending CLOCK entry is too old for a key that expires after it was proposed, so a second
 * entry is needed. */
Test(shardhost_reads, key_expiring_after_a_clock_entry_waits_for_the_next)
{
    struct hosting hosting;
    open_with_expiring_keys(&hosting);
    uint64_t before = fake_env_metric(&hosting.fake, "wal_records_total");
    uint64_t early = hosting_send_get(&hosting, "early", "");

    /* Start the group commit of the first CLOCK entry. */
    hosting_tick(&hosting);
    fake_env_advance(&hosting.fake, 350);
    uint64_t late[20];
    for (size_t i = 0; i < NK_COUNT_OF(late); i++) {
        late[i] = hosting_send_get(&hosting, "late", "");
    }
    hosting_tick(&hosting);
    (void)fake_env_run_jobs(&hosting.fake);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), before + 1);
    hosting_settle(&hosting);
    cr_expect_eq(fake_env_metric(&hosting.fake, "wal_records_total"), before + 2);
    cr_expect_str_eq(hosting_value(&hosting, early), "");
    for (size_t i = 0; i < NK_COUNT_OF(late); i++) {
        cr_expect_str_eq(hosting_value(&hosting, late[i]), "", "get %zu", i);
    }
    hosting_close(&hosting);
}
