/* Checks that log truncation does not flush the memtables of all shards at once. */

#include <criterion/criterion.h>

#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/replica/replica.h"

#include "tests/unit/shardhost/test_host.h"

#define SHARDS        16
#define SEGMENT_BYTES (256 * NK_KIB)

static struct test_host node;
static struct host *host;

/* Opens a host whose memtables never fill up, so that only log truncation causes flushes. */
static void open_host(void)
{
    test_host_open(&node);
    node.fake.config.raft.segment_bytes = SEGMENT_BYTES;
    node.fake.config.raft.retained_log_bytes = 0;
    node.fake.config.lsm.memtable_bytes = 16 * NK_MIB;
    test_host_restart(&node);
    test_host_settle(&node);
    host = node.role;
}

static void close_host(void)
{
    test_host_close(&node);
}

TestSuite(shardhost_log_truncation, .init = open_host, .fini = close_host, .timeout = 60);

static uint64_t flush_count(void)
{
    return nk_counter_get(&lsm_engine_stats(host->engine)->flushes);
}

static int64_t segment_count(void)
{
    return nk_gauge_get(&raftlog_stats(host->log)->segments);
}

/* Writes about `segments` log segments to the first `shards` shards in turn. Returns the largest
 * number of flushes that a single put caused. */
static uint64_t write_segments(uint64_t segments, uint32_t shards)
{
    struct nk_counter *written = &raftlog_stats(host->log)->bytes;
    uint64_t end = nk_counter_get(written) + segments * SEGMENT_BYTES;
    uint64_t burst = 0;
    for (uint32_t i = 0; nk_counter_get(written) < end; i++) {
        uint64_t before = flush_count();
        node.shard = i % shards;
        uint64_t id = test_host_send_put(&node, "key", test_host_long_value());
        test_host_settle(&node);
        cr_assert_eq(test_host_err(&node, id), NK_OK);
        cr_assert_leq(segment_count(), 4);
        fake_env_clear_sent(&node.fake);
        burst = nk_max_u64(burst, flush_count() - before);
    }
    return burst;
}

Test(shardhost_log_truncation, flushes_follow_log_growth)
{
    cr_expect_leq(write_segments(13, SHARDS), 2);

    /* After the first segment, each shard is flushed about once per three segments. */
    cr_expect_geq(flush_count(), 3 * SHARDS);
    cr_expect_leq(flush_count(), 5 * SHARDS);
}

Test(shardhost_log_truncation, closed_segments_are_reclaimable_however_small_they_are)
{
    (void)write_segments(3, SHARDS);
    cr_assert_gt(segment_count(), 1);
    cr_expect_eq(log_truncation_reclaimable_bytes(host, 0),
                 raftlog_bytes(host->log) - raftlog_newest_bytes(host->log));
}

/* Few shards pin the oldest segment, but all of them pin the next one. */
Test(shardhost_log_truncation, flushes_stay_paced_when_load_spreads)
{
    (void)write_segments(6, 1);
    cr_expect_leq(write_segments(6, SHARDS), 2);
}

Test(shardhost_log_truncation, idle_log_is_flushed_gradually)
{
    (void)write_segments(2, SHARDS);
    cr_assert_gt(segment_count(), 1);
    for (uint64_t ms = 0; ms < 130 * NK_MS_PER_SEC; ms += 100) {
        uint64_t before = flush_count();
        fake_env_advance(&node.fake, 100);
        test_host_settle(&node);
        fake_env_clear_sent(&node.fake);
        cr_assert_leq(flush_count() - before, 1);
    }
    cr_expect_eq(segment_count(), 1);
}
