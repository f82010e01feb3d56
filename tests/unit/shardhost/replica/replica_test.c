/* Tests the write path and quarantine of a single replica. */

#include <criterion/criterion.h>

#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_replica, .timeout = 20);

#define PUT    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT
#define DELETE NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE

Test(shardhost_replica, acknowledges_write_only_after_it_is_durable)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t first = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, first), NK_OK);
    uint64_t put = test_host_send_put(&node, "a", "2");
    test_host_tick(&node);
    test_host_tick(&node);
    cr_expect_null(test_host_reply(&node, put));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

Test(shardhost_replica, acknowledged_write_survives_restart)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, put), NK_OK);
    test_host_restart(&node);
    uint64_t get = test_host_send_get(&node, "a", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), "1");
    test_host_close(&node);
}

/* Returns the number of responses that were sent before the response to request `id`. */
static size_t response_position(struct test_host *node, uint64_t id)
{
    struct fake_env *fake = &node->fake;
    size_t position = 0;
    for (size_t i = 0; i < fake->frame_count; i++) {
        if (fake->frames[i].type != NK_FRAME_SHARD_REPLIES) {
            continue;
        }
        const Norikv__Internal__V1__ShardReplies *replies =
            (const Norikv__Internal__V1__ShardReplies *)fake_env_message(fake, &fake->frames[i]);
        for (size_t j = 0; j < replies->n_replies; j++, position++) {
            if (replies->replies[j]->id == id) {
                return position;
            }
        }
    }
    cr_assert_fail("request %llu has no response", (unsigned long long)id);
    return 0;
}

/* Ten puts to one shard and a put to another shard are committed together. The second shard's put
 * must be applied after only one batch of the first shard's puts. */
Test(shardhost_replica, shard_yields_after_apply_batch_size_entries)
{
    static const uint32_t batch_sizes[] = {1, 4, 100};
    for (size_t i = 0; i < NK_COUNT_OF(batch_sizes); i++) {
        struct test_host node;
        test_host_open_leading(&node);
        node.fake.config.raft.apply_batch_size = batch_sizes[i];
        node.shard = TEST_HOST_SHARD;
        uint64_t puts[10];
        for (size_t j = 0; j < NK_COUNT_OF(puts); j++) {
            puts[j] = test_host_send_put(&node, "a", "1");
        }
        node.shard++;
        uint64_t other = test_host_send_put(&node, "a", "1");
        test_host_settle(&node);
        cr_expect_eq(response_position(&node, other) - response_position(&node, puts[0]),
                     nk_min_size(batch_sizes[i], NK_COUNT_OF(puts)), "batch size %u",
                     batch_sizes[i]);
        for (size_t j = 0; j < NK_COUNT_OF(puts); j++) {
            cr_expect_eq(test_host_err(&node, puts[j]), NK_OK);
        }
        test_host_close(&node);
    }
}

/* An invalid request must never enter the log, because it would stop the shard on every replica,
 * even after a restart. The gateway's parser is more lenient than the state machine's, and accepts
 * overlong tags, for example. */
Test(shardhost_replica, rejects_invalid_request_without_logging_it)
{
    static uint8_t long_key[NK_KEY_BYTES_MAX + 4] = {0x0a, 0x81, 0x08};
    static uint8_t long_value[NK_VALUE_BYTES_MAX + 8] = {0x0a, 0x01, 'a', 0x12, 0x81, 0x80, 0x40};
    static const struct {
        Norikv__Internal__V1__ShardOp op;
        struct nk_bytes request;
    } cases[] = {
        {PUT, {NULL, 0}},
        {DELETE, {NULL, 0}},
        /* The message is truncated inside the key. */
        {PUT,
         {(const uint8_t *)"\x0a\x02"
                           "a",
          3}},
        /* The message is truncated inside ttl_ms. */
        {PUT,
         {(const uint8_t *)"\x0a\x01"
                           "a\x18",
          4}},
        /* The tag is six bytes long. */
        {PUT,
         {(const uint8_t *)"\x8a\x80\x80\x80\x80\x00\x01"
                           "a",
          8}},
        {DELETE,
         {(const uint8_t *)"\x8a\x80\x80\x80\x80\x00\x01"
                           "a",
          8}},
        /* Protobuf groups are not supported. */
        {PUT, {(const uint8_t *)"\x0b", 1}},
        {PUT, {long_key, sizeof long_key}},
        {DELETE, {long_key, sizeof long_key}},
        {PUT, {long_value, sizeof long_value}},
    };
    struct test_host node;
    test_host_open(&node);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        /* Address the key's own shard, so that the request is not rejected as misrouted. */
        node.shard = test_host_owner_of(&node, cases[i].request.data == long_key
                                                   ? nk_bytes_of(long_key + 3, sizeof long_key - 3)
                                                   : nk_bytes_of_string("a"));

        /* The first request arrives before the election and waits for it. */
        uint64_t bad = test_host_send(&node, cases[i].op, cases[i].request);
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, bad), NK_INVALID, "case %zu: %s", i,
                     nk_err_name(test_host_err(&node, bad)));
        uint64_t put = test_host_send_put(&node, "k", "v");
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, put), NK_OK,
                     "case %zu: the shard no longer accepts writes", i);
    }
    test_host_restart(&node);
    uint64_t get = test_host_send_get(&node, "k", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), "v");
    test_host_close(&node);
}

static uint64_t send_put_with_ttl(struct test_host *node, const char *key, uint64_t ttl_ms)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = test_host_key(node, key);
    put.ttl_ms = ttl_ms;
    uint8_t packed[64];
    cr_assert_leq(norikv__v1__put_request__get_packed_size(&put), sizeof packed);
    size_t size = norikv__v1__put_request__pack(&put, packed);
    return test_host_send(node, PUT, nk_bytes_of(packed, size));
}

/* Stores the key "old" in an uncached table and the expired key "short" in the memtable. */
static void write_cold_and_expired_keys(struct test_host *node)
{
    static char value[3000];
    memset(value, 'v', sizeof value - 1);
    node->fake.config.lsm.memtable_bytes = 8192;
    node->fake.config.lsm.block_cache_bytes = 0;
    test_host_restart(node);
    (void)test_host_send_put(node, "old", value);
    test_host_settle(node);
    (void)test_host_send_put(node, "next", value);
    (void)test_host_send_put(node, "last", value);
    test_host_settle(node);
    (void)send_put_with_ttl(node, "short", 10);
    test_host_settle(node);
    fake_env_advance(&node->fake, 1000);
}

Test(shardhost_replica, quarantine_fails_gets_and_times_out_proposed_writes)
{
    struct test_host node;
    test_host_open(&node);
    write_cold_and_expired_keys(&node);
    uint64_t failing_get = test_host_send_get(&node, "old", "");

    /* This get waits for a CLOCK command. */
    uint64_t waiting_get = test_host_send_get(&node, "short", "");
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    cr_assert_null(test_host_reply(&node, waiting_get));
    sim_fs_fail_at(node.fake.fs, 1, NK_IO);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, failing_get), NK_QUARANTINED);
    cr_expect_eq(test_host_err(&node, waiting_get), NK_QUARANTINED);
    cr_expect_eq(test_host_err(&node, put), NK_TIMEOUT);
    test_host_close(&node);
}

static const char *reported_leader(struct test_host *node)
{
    const Norikv__Internal__V1__ShardReport *report =
        (const Norikv__Internal__V1__ShardReport *)fake_env_sent(&node->fake,
                                                                 NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);

    /* The report may also include the system shard. */
    for (size_t i = 0; i < report->n_shards; i++) {
        if (report->shards[i]->shard == TEST_HOST_SHARD) {
            return report->shards[i]->leader_node;
        }
    }
    cr_assert_fail("the shard is not reported");
    return NULL;
}

Test(shardhost_replica, a_new_shard_is_reported_when_it_has_a_leader_and_when_it_is_first_written)
{
    struct test_host node;
    test_host_open(&node);
    test_host_register(&node);
    size_t before = fake_env_sent_count(&node.fake, NK_FRAME_SHARD_REPORT);
    (void)test_host_send_get(&node, "a", "");
    test_host_settle(&node);
    cr_expect_eq(fake_env_sent_count(&node.fake, NK_FRAME_SHARD_REPORT), before);
    cr_expect_str_eq(reported_leader(&node), "n1");
    for (size_t i = 0; i < 2; i++) {
        (void)test_host_send_put(&node, "a", "1");
        test_host_settle(&node);
        cr_expect_eq(fake_env_sent_count(&node.fake, NK_FRAME_SHARD_REPORT), before + 1);
    }
    test_host_close(&node);
}

Test(shardhost_replica, quarantine_is_reported_in_gossip_metrics_and_health)
{
    struct test_host node;
    test_host_open(&node);
    write_cold_and_expired_keys(&node);
    test_host_register(&node);
    struct fake_env *fake = &node.fake;
    struct nk_health_row *row = nk_health_row(fake->context.health, TEST_HOST_SHARD);
    cr_expect_str_eq(reported_leader(&node), "n1");
    cr_expect_eq(fake_env_metric(fake, "raft_leader{shard_id=\"3\"}"), 1);
    cr_expect_eq(fake_env_metric(fake, "shardhost_quarantined_shards"), 0);
    cr_expect_eq(nk_health_status(fake->context.health), NK_HEALTHY);
    uint64_t failing_get = test_host_send_get(&node, "old", "");
    sim_fs_fail_at(fake->fs, 1, NK_IO);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, failing_get), NK_QUARANTINED);
    cr_expect_str_eq(reported_leader(&node), "");
    cr_expect_eq(fake_env_metric(fake, "raft_leader{shard_id=\"3\"}"), 0);
    cr_expect_eq(fake_env_metric(fake, "shardhost_quarantined_shards"), 1);
    cr_expect_eq(nk_health_status(fake->context.health), NK_DEGRADED);
    cr_expect_eq(atomic_load(&row->status), NK_SHARD_UNAVAILABLE);
    cr_expect_not(atomic_load(&row->is_leader));

    /* New requests must fail instead of waiting. */
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_QUARANTINED);
    test_host_close(&node);
}
