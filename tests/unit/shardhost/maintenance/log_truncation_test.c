/* Checks that log truncation paces its flushes, and that no start repeats an expensive replay. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "services/shardhost/engine/lsm/db.h"
#include "services/shardhost/lifecycle/readiness.h"
#include "services/shardhost/maintenance/log_truncation.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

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

/* ---- Replay ---- */

static void stop_gracefully(void)
{
    shardhost_role_ops.stop(node.role);
    test_host_settle(&node);
    cr_assert(shardhost_role_ops.stopped(node.role));
}

/* Restarts the host, and returns the size of the entries that it has to replay. */
static size_t restart_host(void)
{
    test_host_restart(&node);
    host = node.role;
    return host->totals.entry_bytes;
}

static void wait_until_ready(void)
{
    test_host_tick(&node);
    test_host_register(&node);
    for (size_t i = 0; i < 3 || !readiness_was_ready(host); i++) {
        fake_env_advance(&node.fake, 100);
        test_host_settle(&node);
    }
}

Test(shardhost_log_truncation, shutdown_flushes_only_if_the_replay_would_be_expensive)
{
    uint64_t id = test_host_send_put(&node, "key", test_host_long_value());
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
    stop_gracefully();
    cr_expect_eq(flush_count(), 0);
    cr_expect_gt(restart_host(), strlen(test_host_long_value()));

    (void)write_segments(2, SHARDS);
    stop_gracefully();
    cr_expect_lt(restart_host(), strlen(test_host_long_value()));
    cr_expect_lt(raftlog_bytes(host->log), SEGMENT_BYTES / 4);
}

/* The flush of one large memtable outlasts the shutdown, although each of its slices completes. */
Test(shardhost_log_truncation, unfinished_flush_does_not_fail_the_shutdown)
{
    node.fake.config.lsm.table_bytes = 16 * NK_KIB;
    node.fake.config.lsm.compression = NK_CONFIG_COMPRESSION_NONE;
    (void)restart_host();
    wait_until_ready();
    cr_assert_eq(test_host_put_many(&node, 150), 150);
    shardhost_role_ops.stop(node.role);
    test_host_tick(&node);

    /* The small memtables are flushed immediately, and later jobs take 300 ms. */
    for (size_t round = 0; round < 20 || !shardhost_role_ops.stopped(node.role); round++) {
        const char *reason = "";
        fake_env_advance(&node.fake, round < 20 ? 0 : 300);
        (void)fake_env_run_jobs(&node.fake);
        test_host_tick(&node);
        cr_assert_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    }
    cr_expect(lsm_flush_pending(host->by_shard[node.shard]->db));
}

Test(shardhost_log_truncation, second_start_after_a_crash_repeats_no_replay)
{
    (void)write_segments(2, SHARDS);
    cr_assert_gt(restart_host(), SEGMENT_BYTES);
    wait_until_ready();
    cr_expect_lt(restart_host(), strlen(test_host_long_value()));
}

/* The deletes occupy little of the log, but each of them reads a block. */
Test(shardhost_log_truncation, deletes_count_with_the_blocks_that_they_read)
{
    char key[16];
    node.fake.config.lsm.compression = NK_CONFIG_COMPRESSION_NONE;
    (void)restart_host();
    for (unsigned i = 0; i < 50; i++) {
        (void)snprintf(key, sizeof key, "k%u", i);
        (void)test_host_send_put(&node, key, test_host_long_value());
        test_host_settle(&node);
    }
    stop_gracefully();
    (void)restart_host();
    for (unsigned i = 0; i < 50; i++) {
        (void)snprintf(key, sizeof key, "k%u", i);
        uint64_t id = test_host_send_delete(&node, key);
        test_host_settle(&node);
        cr_assert_eq(test_host_err(&node, id), NK_OK);
    }
    cr_assert_lt(raftlog_bytes(host->log), SEGMENT_BYTES / 2);
    cr_expect_geq(fake_env_metric(&node.fake, "lsm_replay_read_bytes"), 50 * 4000);
    stop_gracefully();
    (void)restart_host();
    test_host_settle(&node);
    cr_expect_eq(fake_env_metric(&node.fake, "lsm_replay_read_bytes"), 0);
}

Test(shardhost_log_truncation, single_node_is_not_ready_before_it_has_replayed_its_log)
{
    (void)write_segments(1, SHARDS);
    (void)restart_host();
    test_host_tick(&node);
    test_host_deliver_registration(&node);
    test_host_tick(&node);
    cr_assert_gt(host->totals.entry_bytes, 0);
    fake_env_advance(&node.fake, 100);
    cr_expect_str_eq(readiness_failed_check(host), "catching-up");
    wait_until_ready();
    cr_expect_eq(host->totals.entry_bytes, 0);
}

Test(shardhost_log_truncation, disk_is_idle_only_while_the_clients_use_it_little)
{
    for (size_t busy = 0; busy < 2; busy++) {
        (void)write_segments(busy ? 5 : 1, SHARDS);
        fake_env_advance(&node.fake, 1000);
        test_host_settle(&node);
        cr_expect_eq(host->engine->idle, !busy);
    }
}
