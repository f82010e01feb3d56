/* Tests writes that depend on records which are not in memory. */

#include <criterion/criterion.h>
#include <inttypes.h>
#include <stdio.h>

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/v1/admin.pb-c.h"
#include "common/base/limits.h"
#include "services/shardhost/engine/liveness/node.h"
#include "services/shardhost/membership/membership.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_host.h"
#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_writes, .timeout = 60);

static const struct nk_role_ops *const ops = &shardhost_role_ops;

#define PUT    NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PUT
#define DELETE NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_DELETE

struct write {
    Norikv__Internal__V1__ShardOp op;
    const char *key;
    const char *value;
    const char *idempotency_key;
    bool has_if_match;

    /* The expected index, in the term of `first`. 0 means that the key must not exist. */
    uint64_t if_match_index;
    uint64_t retry_until_ms;
};

static ProtobufCBinaryData data_of(const char *text)
{
    return (ProtobufCBinaryData){strlen(text), (uint8_t *)(uintptr_t)text};
}

/* The version of the first write made by open_cold. */
static Norikv__V1__Version first;

static uint64_t send_write(struct test_host *node, const struct write *write)
{
    Norikv__V1__Version if_match = NORIKV__V1__VERSION__INIT;
    if (write->if_match_index != 0) {
        if_match.term = first.term;
        if_match.index = write->if_match_index;
    }
    char none[] = "";
    char *idempotency_key =
        write->idempotency_key != NULL ? (char *)(uintptr_t)write->idempotency_key : none;
    if (write->op == DELETE) {
        Norikv__V1__DeleteRequest message = NORIKV__V1__DELETE_REQUEST__INIT;
        message.key = test_host_key(node, write->key);
        message.idempotency_key = idempotency_key;
        message.if_match = write->has_if_match ? &if_match : NULL;
        return test_host_send_message(node, DELETE, &message.base);
    }
    Norikv__V1__PutRequest message = NORIKV__V1__PUT_REQUEST__INIT;
    message.key = test_host_key(node, write->key);
    message.value = data_of(write->value);
    message.retry_until_ms = write->retry_until_ms;
    message.idempotency_key = idempotency_key;
    message.if_match = write->has_if_match ? &if_match : NULL;
    return test_host_send_message(node, PUT, &message.base);
}

static Norikv__V1__Version version_of(struct test_host *node, uint64_t put)
{
    cr_assert_eq(test_host_err(node, put), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(node, put);
    const Norikv__V1__PutResponse *response = (const Norikv__V1__PutResponse *)nk_unpack(
        &norikv__v1__put_response__descriptor,
        nk_bytes_of(reply->response.data, reply->response.len), &node->fake.unpacked);
    cr_assert_not_null(response);
    return *response->version;
}

static const struct write idempotent_put = {PUT, "cold", "1", .idempotency_key = "once"};
static const struct write delete_cold = {DELETE, "cold", .idempotency_key = NULL};

/* Opens a shard in which the key "cold" and its idempotency record exist only on disk. */
static void open_cold(struct test_host *node)
{
    test_host_open_tables(node);

    /* A full group commit must fit in one segment, so that it causes no flush. */
    node->fake.config.raft.segment_bytes = 2 * NK_GROUP_COMMIT_BYTES_MAX;
    uint64_t put = send_write(node, &idempotent_put);
    test_host_settle(node);
    first = version_of(node, put);
    cr_assert_eq(test_host_put_many(node, 8), 8);
    test_host_restart_cold(node);
}

static void expect_cold(struct test_host *node, const char *value)
{
    uint64_t get = test_host_send_get(node, "cold", "");
    test_host_settle(node);
    cr_expect_str_eq(test_host_value(node, get), value);
}

Test(shardhost_writes, writes_do_not_read_tables_on_the_event_loop)
{
    static const struct {
        struct write write;
        enum nk_err err;

        /* The expected value after the write. */
        const char *value;
    } cases[] = {
        {{PUT, "cold", "2", .has_if_match = true, .if_match_index = 1}, NK_CONFLICT, "1"},
        {{PUT, "cold", "2", .has_if_match = true}, NK_EXISTS, "1"},
        {{DELETE, "cold", .idempotency_key = NULL}, NK_OK, ""},
        {{DELETE, "cold", .has_if_match = true, .if_match_index = 1}, NK_CONFLICT, "1"},
        {{PUT, "cold", "1", .idempotency_key = "once"}, NK_OK, "1"},
        {{PUT, "cold", "2", .idempotency_key = "once"}, NK_INVALID, "1"},
        {{DELETE, "cold", .idempotency_key = "twice"}, NK_OK, ""},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct test_host node;
        open_cold(&node);
        cr_assert_gt(first.index, 1);
        uint64_t write = send_write(&node, &cases[i].write);
        test_host_settle(&node);
        cr_expect_eq(test_host_err(&node, write), cases[i].err, "case %zu", i);
        cr_expect_eq(node.tables.loop_calls, 0, "case %zu: %zu", i, node.tables.loop_calls);
        cr_expect_gt(node.tables.worker_calls, 0, "case %zu", i);
        expect_cold(&node, cases[i].value);
        test_host_close(&node);
    }
}

/* Both attempts are prefetched and proposed. The duplicate is detected when it is applied. */
Test(shardhost_writes, concurrent_retry_is_applied_once)
{
    struct test_host node;
    open_cold(&node);
    struct write swap = {PUT, "cold", "2", "swap", true, .if_match_index = first.index};
    uint64_t attempts[2] = {send_write(&node, &swap), send_write(&node, &swap)};
    test_host_settle(&node);
    Norikv__V1__Version versions[2] = {version_of(&node, attempts[0]),
                                       version_of(&node, attempts[1])};
    cr_expect_eq(versions[0].index, versions[1].index);
    uint64_t late = send_write(&node, &idempotent_put);
    test_host_settle(&node);
    cr_expect_eq(version_of(&node, late).index, first.index);
    cr_expect_eq(node.tables.loop_calls, 0);
    expect_cold(&node, "2");
    test_host_close(&node);
}

Test(shardhost_writes, does_not_prefetch_cached_blocks)
{
    struct test_host node;
    open_cold(&node);
    expect_cold(&node, "1");
    uint64_t write = send_write(&node, &delete_cold);

    /* An unconditional put does not read the old value, even though it is on disk. */
    (void)test_host_send_put(&node, "k0", "2");
    cr_expect(nk_list_empty(&node.fake.jobs));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, write), NK_OK);
    cr_expect_eq(node.tables.loop_calls, 0);
    expect_cold(&node, "");
    test_host_close(&node);
}

Test(shardhost_writes, drops_canceled_or_expired_write)
{
    enum { CANCELLED, SWEPT, LATE, COUNT };
    for (size_t i = 0; i < COUNT; i++) {
        struct test_host node;
        open_cold(&node);
        uint64_t write = send_write(&node, &delete_cold);
        if (i == CANCELLED) {
            test_host_cancel(&node, &write, 1);
        } else {
            fake_env_advance(&node.fake, 1000);
        }
        if (i == SWEPT) {
            test_host_tick(&node);
        }
        (void)fake_env_run_jobs(&node.fake);
        test_host_settle(&node);
        cr_expect_null(test_host_reply(&node, write), "case %zu", i);
        expect_cold(&node, "1");
        test_host_close(&node);
    }
}

Test(shardhost_writes, failed_prefetch_quarantines_the_shard)
{
    static const enum nk_err failures[] = {NK_IO, NK_CORRUPT};
    for (size_t i = 0; i < 2 * NK_COUNT_OF(failures); i++) {
        bool cancelled = i % 2 == 1;
        struct test_host node;
        open_cold(&node);
        node.tables.failure = failures[i / 2];
        uint64_t write = send_write(&node, &delete_cold);
        uint64_t other = send_write(&node, &delete_cold);
        if (cancelled) {
            test_host_cancel(&node, &write, 1);
        }
        test_host_settle(&node);
        cr_expect_eq(test_host_reply(&node, write) == NULL, cancelled, "case %zu", i);
        cr_expect(cancelled || test_host_err(&node, write) == NK_QUARANTINED, "case %zu", i);
        cr_expect_eq(test_host_err(&node, other), NK_QUARANTINED, "case %zu", i);
        cr_expect_eq(nk_health_status(node.fake.context.health), NK_DEGRADED);
        cr_expect_eq(node.tables.loop_calls, 0, "case %zu", i);
        node.tables.failure = NK_OK;
        test_host_restart(&node);

        /* The rejected writes had no effect. */
        expect_cold(&node, "1");
        test_host_close(&node);
    }
}

Test(shardhost_writes, shutdown_does_not_wait_for_a_prefetch)
{
    for (size_t i = 0; i < 2; i++) {
        bool stalled = i == 1;
        struct test_host node;
        open_cold(&node);
        uint64_t write = send_write(&node, &delete_cold);
        test_host_tick(&node);
        ops->stop(node.role);
        cr_expect(!ops->stopped(node.role));
        if (stalled) {
            /* Wait until housekeeping drops the expired request. */
            fake_env_advance(&node.fake, 3000);
            test_host_tick(&node);
            cr_expect(ops->stopped(node.role));
        }
        test_host_settle(&node);
        cr_expect(ops->stopped(node.role));
        cr_expect_eq(test_host_reply(&node, write) == NULL, stalled);
        cr_expect(stalled || test_host_err(&node, write) == NK_UNAVAILABLE);
        const char *reason;
        cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
        test_host_restart(&node);
        expect_cold(&node, "1");
        test_host_close(&node);
    }
}

Test(shardhost_writes, rejects_write_when_the_worker_queue_is_full)
{
    struct test_host node;
    open_cold(&node);
    fake_env_fail(&node.fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    uint64_t write = send_write(&node, &delete_cold);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, write), NK_BUSY);
    cr_expect_eq(node.tables.loop_calls, 0);
    expect_cold(&node, "1");
    test_host_close(&node);
}

/* A write counts against the memory limit while its blocks are being prefetched. */
Test(shardhost_writes, prefetching_writes_count_against_the_memory_limit)
{
    struct test_host node;
    open_cold(&node);
    const struct write large = {PUT, "cold", test_host_large_value(), .has_if_match = true};
    size_t limit = NK_SHARDHOST_BYTES_MAX / (NK_VALUE_BYTES_MAX - 1) + 1;
    uint64_t write = 0;
    for (size_t i = 0; i <= limit; i++) {
        write = send_write(&node, &large);
    }
    test_host_tick(&node);
    cr_expect_eq(test_host_err(&node, write), NK_BUSY);
    test_host_settle(&node);
    write = send_write(&node, &delete_cold);
    test_host_settle(&node);

    /* The memory has been released. */
    cr_expect_eq(test_host_err(&node, write), NK_OK);
    test_host_close(&node);
}

/* The number of additional shards, which follow TEST_HOST_SHARD. */
#define OTHERS 4

static void open_other_shards(struct test_host *node)
{
    for (uint32_t i = 0; i < OTHERS; i++) {
        node->shard = TEST_HOST_SHARD + 1 + i;
        (void)test_host_send_put(node, "a", "1");
    }
    test_host_settle(node);
    node->shard = TEST_HOST_SHARD;
}

/* Fills a group commit with writes to the additional shards. */
static void fill_group_commit(struct test_host *node)
{
    test_host_open_windows(node);
    for (size_t i = 0; i < NK_GROUP_COMMIT_BYTES_MAX / NK_MIB + 1; i++) {
        node->shard = TEST_HOST_SHARD + 1 + (uint32_t)i % OTHERS;
        (void)test_host_send_put(node, "large", test_host_large_value());
    }
    node->shard = TEST_HOST_SHARD;
}

/* Sends a delete whose prefetch completes while the group commit is full. */
static uint64_t fetch_into_a_full_group_commit(struct test_host *node)
{
    open_other_shards(node);
    uint64_t write = send_write(node, &delete_cold);
    fill_group_commit(node);
    cr_assert_eq(fake_env_run_jobs(&node->fake), 1);
    return write;
}

/* The write is deferred, and its blocks are not read again. */
Test(shardhost_writes, defers_prefetched_write_if_the_group_commit_is_full)
{
    for (size_t i = 0; i < 2; i++) {
        bool cancelled = i == 1;
        struct test_host node;
        open_cold(&node);
        uint64_t write = fetch_into_a_full_group_commit(&node);
        size_t reads = node.tables.worker_calls;
        if (cancelled) {
            test_host_cancel(&node, &write, 1);
        }
        uint64_t submitted = node.fake.calls[FAKE_ENV_WORKER_SUBMIT];

        /* Start the group commit. */
        test_host_tick(&node);
        cr_expect_eq(node.fake.calls[FAKE_ENV_WORKER_SUBMIT], submitted + 1);
        cr_expect_eq(node.tables.worker_calls, reads);
        test_host_settle(&node);
        cr_expect_eq(test_host_reply(&node, write) == NULL, cancelled);
        cr_expect_eq(node.tables.loop_calls, 0);
        expect_cold(&node, cancelled ? "1" : "");
        test_host_close(&node);
    }
}

Test(shardhost_writes, prefetches_after_a_deferred_write_resumes)
{
    struct test_host node;
    open_cold(&node);
    open_other_shards(&node);
    fill_group_commit(&node);
    uint64_t write = send_write(&node, &delete_cold);
    cr_expect(nk_list_empty(&node.fake.jobs));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, write), NK_OK);
    cr_expect_eq(node.tables.loop_calls, 0);
    expect_cold(&node, "");
    test_host_close(&node);
}

static uint64_t send_named(struct test_host *node, const char *name, size_t number)
{
    char key[24];
    (void)snprintf(key, sizeof key, "%s%zu", name, number);
    const struct write write = {PUT, key, "1", .idempotency_key = key};
    return send_write(node, &write);
}

/* Each write is a retry, and the idempotency records span several blocks. */
Test(shardhost_writes, prefetches_for_a_burst_of_idempotency_keys)
{
    struct test_host node;
    test_host_open_tables(&node);
    for (size_t i = 0; i < 1000; i++) {
        (void)send_named(&node, "old", i);
        if (i % 20 == 0) {
            test_host_settle(&node);
        }
    }
    for (size_t i = 0; i < 100; i++) {
        (void)test_host_send_put(&node, "k", test_host_long_value());
        test_host_settle(&node);
    }
    test_host_restart_cold(&node);
    for (size_t burst = 0; burst < 3; burst++) {
        uint64_t writes[300];
        for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
            writes[i] = send_named(&node, "old", burst * 300 + i);
        }
        test_host_settle(&node);
        for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
            cr_expect_eq(test_host_err(&node, writes[i]), NK_OK);
        }
        cr_expect_eq(node.tables.loop_calls, 0, "burst %zu: %zu", burst, node.tables.loop_calls);
        cr_expect_gt(node.tables.worker_calls, 0);
    }
    test_host_close(&node);
}

static enum nk_err send_with_window(struct test_host *node, uint64_t retry_until_ms)
{
    const struct write write = {PUT, "k", "1", "once", .retry_until_ms = retry_until_ms};
    uint64_t id = send_write(node, &write);
    test_host_settle(node);
    return test_host_err(node, id);
}

Test(shardhost_writes, record_outlives_its_retry_window_by_the_margin)
{
    struct test_host node;
    test_host_open_tables(&node);
    const struct replica *replica = ((struct host *)node.role)->by_shard[node.shard];
    uint64_t now_ms = node.fake.wall_ms;
    uint64_t ttl_ms = node.fake.config.limits.idempotency_ttl_ms;
    cr_expect_eq(send_with_window(&node, now_ms - 1), NK_RETRY_WINDOW);
    cr_expect_eq(send_with_window(&node, now_ms + ttl_ms + 5000), NK_RETRY_WINDOW);
    cr_expect_eq(send_with_window(&node, UINT64_MAX), NK_RETRY_WINDOW);
    cr_expect_eq(kv_expire_max_ms(replica->kv), 0, "a rejected attempt stores no record");

    cr_expect_eq(send_with_window(&node, now_ms + 30000), NK_OK);
    uint64_t lifetime_ms = kv_expire_max_ms(replica->kv) - kv_time(replica->kv).log_ms;
    cr_expect(lifetime_ms > 39900 && lifetime_ms < 40100, "%" PRIu64, lifetime_ms);
    test_host_close(&node);
}

Test(shardhost_writes, setting_the_clock_back_does_not_reopen_a_retry_window)
{
    struct test_host node;
    test_host_open_tables(&node);
    uint64_t until_ms = node.fake.wall_ms + 30000;
    cr_expect_eq(send_with_window(&node, until_ms), NK_OK);
    node.fake.wall_ms -= 60000;
    fake_env_advance(&node.fake, 29000);
    cr_expect_eq(send_with_window(&node, until_ms), NK_OK);
    fake_env_advance(&node.fake, 21000);
    cr_expect_eq(send_with_window(&node, until_ms), NK_RETRY_WINDOW);
    test_host_close(&node);
}

Test(shardhost_writes, correcting_the_clock_after_a_restart_does_not_reopen_a_retry_window)
{
    struct test_host node;
    test_host_open_tables(&node);
    uint64_t until_ms = node.fake.wall_ms + 30000;
    cr_expect_eq(send_with_window(&node, until_ms), NK_OK);

    /* The node concludes that it was stopped for an hour, so the record expires. */
    node.fake.wall_ms += 3600000;
    test_host_restart_cold(&node);
    node.fake.wall_ms -= 3600000;
    fake_env_advance(&node.fake, 3000);
    cr_expect_eq(send_with_window(&node, until_ms), NK_RETRY_WINDOW);
    test_host_close(&node);
}

static void set_idempotency_ttl(struct test_host *node, uint64_t ttl_ms)
{
    Norikv__V1__SetIdempotencyTtlRequest request = NORIKV__V1__SET_IDEMPOTENCY_TTL_REQUEST__INIT;
    request.idempotency_ttl_ms = ttl_ms;

    /* Like a gateway, repeat the request until the change has taken effect. */
    for (size_t i = 0; membership_settings(node->role).idempotency_ttl_ms != ttl_ms; i++) {
        cr_assert_lt(i, 10);
        (void)test_host_send_message(
            node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SET_IDEMPOTENCY_TTL, &request.base);
        test_host_settle(node);
        fake_env_advance(&node->fake, 100);
    }
}

/* Sends a put whose idempotency key is `name`, and returns the index of its version. */
static uint64_t put_named(struct test_host *node, const char *name)
{
    uint64_t put = send_named(node, name, 0);
    test_host_settle(node);
    return version_of(node, put).index;
}

Test(shardhost_writes, short_ttl_applies_to_new_records_and_covers_their_deadlines)
{
    struct test_host node;
    test_host_open_tables(&node);
    uint64_t old_index = put_named(&node, "old");
    set_idempotency_ttl(&node, 1);
    uint64_t new_index = put_named(&node, "new");

    /* The timeout of the requests is one second, and the margin is ten seconds. */
    fake_env_advance(&node.fake, 10900);
    cr_expect_eq(put_named(&node, "new"), new_index);
    fake_env_advance(&node.fake, 200);
    cr_expect_gt(put_named(&node, "new"), new_index);
    cr_expect_eq(put_named(&node, "old"), old_index);
    test_host_close(&node);
}

Test(shardhost_writes, idle_shard_reclaims_expired_records_beside_a_long_lived_record)
{
    struct test_host node;
    test_host_open_tables(&node);
    (void)send_named(&node, "long", 0);
    for (char name[] = "a"; name[0] <= 'e'; name[0]++) {
        const struct write write = {PUT, "k", "1", name,
                                    .retry_until_ms = node.fake.wall_ms + 30000};
        (void)send_write(&node, &write);
    }
    test_host_settle(&node);
    for (size_t seconds = 5; seconds <= 600; seconds += 5) {
        fake_env_advance(&node.fake, 5000);
        test_host_settle(&node);
        if (seconds < 40) {
            cr_expect_eq(fake_env_metric(&node.fake, "kv_idempotency_records"), 6);
        }
    }
    cr_expect_eq(fake_env_metric(&node.fake, "kv_idempotency_records"), 1);
    test_host_close(&node);
}

Test(shardhost_writes, compaction_read_error_quarantines_the_shard)
{
    struct test_host node;
    test_host_open_tables(&node);

    /* Only compactions read tables in this test. */
    node.tables.failure = NK_IO;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < 40 && err == NK_OK; i++) {
        uint64_t put = test_host_send_put(&node, "k", test_host_long_value());
        test_host_settle(&node);
        err = test_host_err(&node, put);
    }
    cr_expect_eq(err, NK_QUARANTINED);
    const char *reason;
    cr_expect_eq(test_host_fault(&node, &reason), NK_OK, "%s", reason);
    node.shard = TEST_HOST_SHARD + 1;
    uint64_t put = test_host_send_put(&node, "k", test_host_long_value());
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    test_host_close(&node);
}

/* Blocks that are evicted while the write is deferred are prefetched again when it is applied. The
 * event loop does not read from disk even if the cache retains nothing. */
Test(shardhost_writes, applies_deferred_write_without_a_block_cache)
{
    struct test_host node;
    open_cold(&node);
    node.fake.config.lsm.block_cache_bytes = 0;

    /* Prevent flushes and compactions. */
    node.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    node.fake.config.raft.segment_bytes = 64 * NK_MIB;
    test_host_restart_cold(&node);
    uint64_t write = fetch_into_a_full_group_commit(&node);
    size_t reads = node.tables.worker_calls;
    cr_expect_gt(reads, 0);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, write), NK_OK);
    cr_expect_gt(node.tables.worker_calls, reads);
    cr_expect_eq(node.tables.loop_calls, 0);
    expect_cold(&node, "");
    test_host_close(&node);
}

/* Commits `count` transactions together, each of which checks a key on disk as often as possible.
 * Returns the number of disk reads. */
static size_t count_reads_of_transactions(struct test_host *node, size_t count)
{
    Norikv__V1__CheckRequest check = NORIKV__V1__CHECK_REQUEST__INIT;
    check.key = test_host_key(node, "k0");
    Norikv__V1__Op op = NORIKV__V1__OP__INIT;
    op.op_case = NORIKV__V1__OP__OP_CHECK;
    op.check = &check;
    Norikv__V1__Op *checks[NK_TXN_OPS_MAX];
    for (size_t i = 0; i < NK_TXN_OPS_MAX; i++) {
        checks[i] = &op;
    }
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = checks;
    txn.n_ops = NK_TXN_OPS_MAX;
    node->tables.worker_calls = 0;
    uint64_t last = 0;
    for (size_t i = 0; i < count; i++) {
        last =
            test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN, &txn.base);
    }
    test_host_settle(node);
    cr_expect_eq(test_host_err(node, last), NK_OK);
    return node->tables.worker_calls;
}

/* Blocks that are prefetched for later entries are read again if the cache cannot retain them. */
Test(shardhost_writes, disk_reads_grow_linearly_with_a_backlog_of_transactions)
{
    struct test_host node;
    open_cold(&node);
    node.fake.config.lsm.block_cache_bytes = 0;
    node.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    node.fake.config.raft.segment_bytes = 64 * NK_MIB;
    test_host_restart_cold(&node);
    size_t reads_of_one = count_reads_of_transactions(&node, 1);
    size_t reads = count_reads_of_transactions(&node, 24);
    cr_expect_gt(reads_of_one, 0);
    cr_expect_leq(reads, 2 * 24 * reads_of_one, "%zu reads, and %zu for one", reads, reads_of_one);
    test_host_close(&node);
}

Test(shardhost_writes, commit_timeout_grows_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t waited_ms;
        bool rejected;
    } cases[] = {{0, 4999, false}, {0, 5000, true}, {510, 12999, false}, {510, 13000, true}};
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    /* Advance the clock far enough that the test can backdate the oldest proposal. */
    test_cluster_run(&cluster, 13000);
    struct test_host *leader = &cluster.hosts[0];
    struct host *host = leader->role;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        for (size_t at = 0; at < peers_count(host->peers); at++) {
            struct liveness_peer *peer =
                liveness_find(peers_liveness(host->peers), peers_store_at(host->peers, at));
            peer->round_trip_ms = (struct nk_round_trip){0};
            nk_round_trip_add(&peer->round_trip_ms, cases[i].round_trip_ms, 0, 1);
        }
        host->by_shard[TEST_HOST_SHARD]->log.proposed_at_us =
            host_now_us(host) - cases[i].waited_ms * NK_US_PER_MS;
        cr_expect_eq(test_cluster_put(&cluster, 0, "key", "value"),
                     cases[i].rejected ? NK_BUSY : NK_OK, "case %zu", i);
    }
    test_cluster_close(&cluster);
}

static enum nk_err send_and_settle(struct test_host *node, Norikv__Internal__V1__ShardOp op,
                                   const ProtobufCMessage *request)
{
    uint64_t id = test_host_send_message(node, op, request);
    test_host_settle(node);
    return test_host_err(node, id);
}

/* Leaves 3 MiB of a reserve of more than 5 MiB free. */
static void fill_disk_with_other_files(struct test_host *node)
{
    sim_fs_limit_space(node->fake.fs, sim_fs_used_bytes(node->fake.fs) + 3 * NK_MIB);
    sim_fs_set_foreign_bytes(node->fake.fs, 40 * NK_MIB);
    disk_measure_space(&((struct host *)node->role)->disk);
}

/* The values are only on disk, so their sizes are unknown when the touches arrive. */
Test(shardhost_writes, a_full_disk_accepts_only_touches_of_small_values)
{
    struct test_host node;
    test_host_open_cold(&node);
    (void)test_host_send_put(&node, "large", test_host_large_value());
    test_host_settle(&node);
    test_host_restart_cold(&node);
    fill_disk_with_other_files(&node);
    const Norikv__Internal__V1__ShardOp op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH;
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.ttl_ms = 60000;
    touch.key = test_host_key(&node, "k0");
    cr_expect_eq(send_and_settle(&node, op, &touch.base), NK_OK);
    touch.key = test_host_key(&node, "large");
    cr_expect_eq(send_and_settle(&node, op, &touch.base), NK_NO_SPACE);
    test_host_close(&node);
}

Test(shardhost_writes, a_full_disk_accepts_the_writes_that_store_no_value)
{
    struct test_host node;
    test_host_open_leading(&node);
    fill_disk_with_other_files(&node);
    Norikv__V1__DeleteRequest deletion = NORIKV__V1__DELETE_REQUEST__INIT;
    Norikv__V1__CheckRequest check = NORIKV__V1__CHECK_REQUEST__INIT;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    Norikv__V1__IncrementRequest increment = NORIKV__V1__INCREMENT_REQUEST__INIT;
    deletion.key = check.key = put.key = increment.key = test_host_key(&node, "a");
    Norikv__V1__Op delete_op = NORIKV__V1__OP__INIT;
    Norikv__V1__Op other_op = NORIKV__V1__OP__INIT;
    delete_op.op_case = NORIKV__V1__OP__OP_DELETE;
    delete_op.delete_ = &deletion;
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = (Norikv__V1__Op *[]){&delete_op, &other_op};
    txn.n_ops = 2;
    const Norikv__Internal__V1__ShardOp op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TXN;
    other_op.op_case = NORIKV__V1__OP__OP_CHECK;
    other_op.check = &check;
    cr_expect_eq(send_and_settle(&node, op, &txn.base), NK_OK);
    other_op.op_case = NORIKV__V1__OP__OP_PUT;
    other_op.put = &put;
    cr_expect_eq(send_and_settle(&node, op, &txn.base), NK_NO_SPACE);
    other_op.op_case = NORIKV__V1__OP__OP_INCREMENT;
    other_op.increment = &increment;
    cr_expect_eq(send_and_settle(&node, op, &txn.base), NK_NO_SPACE);
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, "first");
    other_op.op_case = NORIKV__V1__OP__OP_TOUCH;
    other_op.touch = &touch;
    txn.ops = (Norikv__V1__Op *[]){&other_op};
    txn.n_ops = 1;
    cr_expect_eq(send_and_settle(&node, op, &txn.base), NK_OK);

    Norikv__Internal__V1__RestoreCommand restore = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    restore.step = NORIKV__INTERNAL__V1__RESTORE_COMMAND__STEP__CLOSE;
    restore.operation = 1;
    cr_expect_eq(
        send_and_settle(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_RESTORE, &restore.base),
        NK_OK);
    test_host_close(&node);
}

Test(shardhost_writes, touches_of_a_large_value_are_throttled_before_they_are_proposed)
{
    struct test_host node;
    test_host_open_leading(&node);

    /* The memtables must not be what defers the touches. */
    node.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    node.fake.config.lsm.write_buffer_total_bytes = 256 * NK_MIB;
    test_host_restart_cold(&node);
    uint64_t id = test_host_send_put(&node, "a", test_host_large_value());
    test_host_settle(&node);
    struct replica *replica = ((struct host *)node.role)->by_shard[node.shard];
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, "a");
    size_t count = 2 * REPLICA_ENTRY_BYTES_MAX / strlen(test_host_large_value());
    for (touch.ttl_ms = 3600000; touch.ttl_ms < 3600000 + count; touch.ttl_ms++) {
        id = test_host_send_message(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH,
                                    &touch.base);
    }
    bool was_deferred = false;
    for (size_t i = 0; i < 500; i++) {
        was_deferred |= replica->requests.native_writes.queue.count > 0;
        test_host_tick(&node);
        (void)fake_env_run_jobs(&node.fake);
        fake_env_advance(&node.fake, 1);
    }
    cr_expect(was_deferred);
    for (size_t i = 0; i < count; i++) {
        cr_expect_eq(test_host_err(&node, id - i), NK_OK);
    }
    cr_expect_eq(replica->log.entry_bytes, 0);
    test_host_close(&node);
}

/* The put has not been applied when the touches arrive, so all of them are proposed at once. */
Test(shardhost_writes, touches_of_a_large_value_stay_within_the_memtable_budget)
{
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.lsm.memtable_bytes = 4 * NK_MIB;
    node.fake.config.lsm.write_buffer_total_bytes = 8 * NK_MIB;
    test_host_restart_cold(&node);
    struct host *host = node.role;
    uint64_t id = test_host_send_put(&node, "a", test_host_large_value());
    Norikv__V1__TouchRequest touch = NORIKV__V1__TOUCH_REQUEST__INIT;
    touch.key = test_host_key(&node, "a");
    for (touch.ttl_ms = 3600000; touch.ttl_ms < 3600040; touch.ttl_ms++) {
        id = test_host_send_message(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_TOUCH,
                                    &touch.base);
    }
    uint64_t peak_bytes = 0;
    for (size_t i = 0; i < 2000 && test_host_reply(&node, id) == NULL; i++) {
        test_host_tick(&node);
        peak_bytes = nk_max_u64(peak_bytes, lsm_engine_space(host->engine).memtable_bytes);
        (void)fake_env_run_jobs(&node.fake);
        fake_env_advance(&node.fake, 1);
    }
    cr_expect_eq(test_host_err(&node, id), NK_OK);
    cr_expect_leq(peak_bytes, host->config->lsm.write_buffer_total_bytes + 2 * NK_MIB);
    test_host_close(&node);
}
