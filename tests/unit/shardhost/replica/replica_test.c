/* Tests the write path and quarantine of a single replica. */

#include <criterion/criterion.h>

#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_shard, .timeout = 20);

#define PUT    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT
#define DELETE NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE

Test(shardhost_shard, acknowledges_write_only_after_it_is_durable)
{
    struct hosting hosting;
    hosting_open(&hosting);
    uint64_t first = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, first), NK_OK);
    uint64_t put = hosting_send_put(&hosting, "a", "2");
    hosting_tick(&hosting);
    hosting_tick(&hosting);
    cr_expect_null(hosting_reply(&hosting, put));
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}

Test(shardhost_shard, acknowledged_write_survives_restart)
{
    struct hosting hosting;
    hosting_open(&hosting);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_assert_eq(hosting_err(&hosting, put), NK_OK);
    hosting_restart(&hosting);
    uint64_t get = hosting_send_get(&hosting, "a", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "1");
    hosting_close(&hosting);
}

/* An invalid request must never enter the log, because it would stop the shard on every replica,
 * even after a restart. The gateway's parser is more lenient than the state machine's, and accepts
 * overlong tags, for example. */
Test(shardhost_shard, rejects_invalid_request_without_logging_it)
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
    struct hosting hosting;
    hosting_open(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        /* The first request arrives before the election and waits for it. */
        uint64_t bad = hosting_send(&hosting, cases[i].op, cases[i].request);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_err(&hosting, bad), NK_INVALID, "case %zu: %s", i,
                     nk_err_name(hosting_err(&hosting, bad)));
        uint64_t put = hosting_send_put(&hosting, "k", "v");
        hosting_settle(&hosting);
        cr_expect_eq(hosting_err(&hosting, put), NK_OK, "case %zu: the shard is lost", i);
    }
    hosting_restart(&hosting);
    uint64_t get = hosting_send_get(&hosting, "k", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "v");
    hosting_close(&hosting);
}

static uint64_t send_put_with_ttl(struct hosting *hosting, const char *key, uint64_t ttl_ms)
{
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    put.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)(uintptr_t)key};
    put.ttl_ms = ttl_ms;
    uint8_t packed[64];
    cr_assert_leq(norikv__v1__put_request__get_packed_size(&put), sizeof packed);
    size_t size = norikv__v1__put_request__pack(&put, packed);
    return hosting_send(hosting, PUT, nk_bytes_of(packed, size));
}

/* Leaves "old" in an uncached table and the expired key "short" in the memtable. */
static void fill(struct hosting *hosting)
{
    static char value[3000];
    memset(value, 'v', sizeof value - 1);
    hosting->fake.config.lsm.memtable_bytes = 8192;
    hosting->fake.config.lsm.block_cache_bytes = 0;
    hosting_restart(hosting);
    (void)hosting_send_put(hosting, "old", value);
    hosting_settle(hosting);
    (void)hosting_send_put(hosting, "next", value);
    (void)hosting_send_put(hosting, "last", value);
    hosting_settle(hosting);
    (void)send_put_with_ttl(hosting, "short", 10);
    hosting_settle(hosting);
    fake_env_advance(&hosting->fake, 1000);
}

Test(shardhost_shard, quarantine_fails_gets_and_times_out_proposed_writes)
{
    struct hosting hosting;
    hosting_open(&hosting);
    fill(&hosting);
    uint64_t fails = hosting_send_get(&hosting, "old", "");

    /* This get waits for a CLOCK command. */
    uint64_t waits = hosting_send_get(&hosting, "short", "");
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    cr_assert_null(hosting_reply(&hosting, waits));
    sim_fs_fail_at(hosting.fake.fs, 1, NK_IO);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, fails), NK_QUARANTINED);
    cr_expect_eq(hosting_err(&hosting, waits), NK_QUARANTINED);
    cr_expect_eq(hosting_err(&hosting, put), NK_TIMEOUT);
    hosting_close(&hosting);
}

static const char *leader_reported(struct hosting *hosting)
{
    const Norikv__Internal__V1__ShardReport *report =
        (const Norikv__Internal__V1__ShardReport *)fake_env_sent(&hosting->fake,
                                                                 NK_FRAME_SHARD_REPORT);
    cr_assert_not_null(report);

    /* The report may also include the system shard. */
    for (size_t i = 0; i < report->n_shards; i++) {
        if (report->shards[i]->shard == HOSTING_SHARD) {
            return report->shards[i]->leader_node;
        }
    }
    cr_assert_fail("the shard is not reported");
    return NULL;
}

Test(shardhost_shard, a_new_shard_is_reported_when_it_has_a_leader_and_when_it_is_first_written)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_register(&hosting);
    size_t before = fake_env_sent_count(&hosting.fake, NK_FRAME_SHARD_REPORT);
    (void)hosting_send_get(&hosting, "a", "");
    hosting_settle(&hosting);
    cr_expect_eq(fake_env_sent_count(&hosting.fake, NK_FRAME_SHARD_REPORT), before);
    cr_expect_str_eq(leader_reported(&hosting), "n1");
    for (size_t i = 0; i < 2; i++) {
        (void)hosting_send_put(&hosting, "a", "1");
        hosting_settle(&hosting);
        cr_expect_eq(fake_env_sent_count(&hosting.fake, NK_FRAME_SHARD_REPORT), before + 1);
    }
    hosting_close(&hosting);
}

Test(shardhost_shard, quarantine_is_reported_in_gossip_metrics_and_health)
{
    struct hosting hosting;
    hosting_open(&hosting);
    fill(&hosting);
    hosting_register(&hosting);
    struct fake_env *fake = &hosting.fake;
    struct nk_health_row *row = nk_health_row(fake->context.health, HOSTING_SHARD);
    cr_expect_str_eq(leader_reported(&hosting), "n1");
    cr_expect_eq(fake_env_metric(fake, "raft_leader{shard_id=\"3\"}"), 1);
    cr_expect_eq(fake_env_metric(fake, "shardhost_quarantined_shards"), 0);
    cr_expect_eq(nk_health_status(fake->context.health), NK_HEALTHY);
    uint64_t fails = hosting_send_get(&hosting, "old", "");
    sim_fs_fail_at(fake->fs, 1, NK_IO);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, fails), NK_QUARANTINED);
    cr_expect_str_eq(leader_reported(&hosting), "");
    cr_expect_eq(fake_env_metric(fake, "raft_leader{shard_id=\"3\"}"), 0);
    cr_expect_eq(fake_env_metric(fake, "shardhost_quarantined_shards"), 1);
    cr_expect_eq(nk_health_status(fake->context.health), NK_DEGRADED);
    cr_expect_eq(atomic_load(&row->status), NK_SHARD_UNAVAILABLE);
    cr_expect_not(atomic_load(&row->is_leader));

    /* New requests must fail instead of waiting. */
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_QUARANTINED);
    hosting_close(&hosting);
}
