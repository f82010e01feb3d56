/* Tests read consistency levels and the expiry of keys on reads. */

#include <criterion/criterion.h>

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_get, .timeout = 20);

/* A restarted leader has not applied its log yet, so its tables may be minutes out of date. */
Test(shardhost_get, serves_only_stale_reads_before_the_log_is_applied)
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
        struct test_host node;
        test_host_open(&node);
        (void)test_host_send_put(&node, "a", "1");
        test_host_settle(&node);
        test_host_restart(&node);
        fake_env_advance(&node.fake, 600000);
        test_host_tick(&node);

        /* Persist the vote, which makes the replica the leader. */
        (void)fake_env_run_jobs(&node.fake);
        uint64_t get = test_host_send_get(&node, "a", cases[i].consistency);
        test_host_tick(&node);
        cr_expect_eq(test_host_reply(&node, get) == NULL, cases[i].waits, "case %zu", i);
        test_host_settle(&node);
        cr_expect(!cases[i].waits || strcmp(test_host_value(&node, get), "1") == 0, "case %zu", i);
        test_host_close(&node);
    }
}

Test(shardhost_get, rejects_malformed_get)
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
    struct test_host node;
    test_host_open(&node);
    node.shard = test_host_owner_of(&node, nk_bytes_of_string("a"));
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        uint64_t get =
            test_host_send(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_GET, requests[i]);
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, get), NK_INVALID, "case %zu", i);
    }
    test_host_close(&node);
}

/* ---- Expired keys ---- */

/* Writes two keys with TTLs of 500 ms and 900 ms, and advances the clock by 600 ms. */
static void open_with_expiring_keys(struct test_host *node)
{
    test_host_open(node);
    (void)test_host_send_put_with_ttl(node, "early", 500);
    (void)test_host_send_put_with_ttl(node, "late", 900);

    /* The sweep of this key postpones the next sweep until after the test. */
    (void)test_host_send_put_with_ttl(node, "swept", 490);
    test_host_settle(node);
    fake_env_advance(&node->fake, 490);
    test_host_settle(node);
    fake_env_advance(&node->fake, 110);
    test_host_settle(node);
}

Test(shardhost_get, gets_of_expired_keys_share_one_clock_entry)
{
    struct test_host node;
    open_with_expiring_keys(&node);
    uint64_t before =
        fake_env_metric(&node.fake, "raft_commit_index{shard_id=\"3\",node_id=\"n1\"}");
    uint64_t gets[200];
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        gets[i] = test_host_send_get(&node, "early", i % 2 == 0 ? "" : "linearizable");
    }
    test_host_settle(&node);
    for (size_t i = 0; i < NK_COUNT_OF(gets); i++) {
        cr_expect_str_eq(test_host_value(&node, gets[i]), "", "get %zu", i);
    }
    cr_expect_eq(fake_env_metric(&node.fake, "raft_commit_index{shard_id=\"3\",node_id=\"n1\"}"),
                 before + 1);
    uint64_t unexpired = test_host_send_get(&node, "late", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, unexpired), "for a while");
    test_host_close(&node);
}

/* The pending CLOCK entry was proposed before the second key expired, so its timestamp is too old
 * to expire that key. A second CLOCK entry is needed. */
Test(shardhost_get, key_expiring_after_a_clock_entry_waits_for_the_next)
{
    struct test_host node;
    open_with_expiring_keys(&node);
    uint64_t before = test_host_count_entries(&node);
    uint64_t early = test_host_send_get(&node, "early", "");

    /* Start the group commit of the first CLOCK entry. */
    test_host_tick(&node);
    fake_env_advance(&node.fake, 350);
    uint64_t late[20];
    for (size_t i = 0; i < NK_COUNT_OF(late); i++) {
        late[i] = test_host_send_get(&node, "late", "");
    }
    test_host_tick(&node);
    (void)fake_env_run_jobs(&node.fake);
    cr_expect_eq(test_host_count_entries(&node), before + 1);
    test_host_settle(&node);
    cr_expect_eq(test_host_count_entries(&node), before + 2);
    cr_expect_str_eq(test_host_value(&node, early), "");
    for (size_t i = 0; i < NK_COUNT_OF(late); i++) {
        cr_expect_str_eq(test_host_value(&node, late[i]), "", "get %zu", i);
    }
    test_host_close(&node);
}
