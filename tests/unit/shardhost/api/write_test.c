/* Tests writes that depend on records which are not in memory. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "common/base/limits.h"
#include "services/shardhost/liveness/node.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/hosting.h"
#include "tests/unit/shardhost/trio.h"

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
};

static ProtobufCBinaryData data_of(const char *text)
{
    return (ProtobufCBinaryData){strlen(text), (uint8_t *)(uintptr_t)text};
}

/* The version of the first write made by open_cold. */
static Norikv__V1__Version first;

static uint64_t send_write(struct hosting *hosting, const struct write *write)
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
        message.key = data_of(write->key);
        message.idempotency_key = idempotency_key;
        message.if_match = write->has_if_match ? &if_match : NULL;
        return hosting_send_message(hosting, DELETE, &message.base);
    }
    Norikv__V1__PutRequest message = NORIKV__V1__PUT_REQUEST__INIT;
    message.key = data_of(write->key);
    message.value = data_of(write->value);
    message.idempotency_key = idempotency_key;
    message.if_match = write->has_if_match ? &if_match : NULL;
    return hosting_send_message(hosting, PUT, &message.base);
}

static Norikv__V1__Version version_of(struct hosting *hosting, uint64_t put)
{
    cr_assert_eq(hosting_err(hosting, put), NK_OK);
    const Norikv__Internal__V1__ShardReply *reply = hosting_reply(hosting, put);
    const Norikv__V1__PutResponse *response = (const Norikv__V1__PutResponse *)nk_unpack(
        &norikv__v1__put_response__descriptor,
        nk_bytes_of(reply->response.data, reply->response.len), &hosting->fake.unpacked);
    cr_assert_not_null(response);
    return *response->version;
}

static const struct write once = {PUT, "cold", "1", .idempotency_key = "once"};
static const struct write removal = {DELETE, "cold", .idempotency_key = NULL};

/* Opens a shard in which the key "cold" and its idempotency record exist only on disk. */
static void open_cold(struct hosting *hosting)
{
    hosting_open_tables(hosting);
    hosting->fake.config.limits.idempotency_max_per_shard = 2;
    uint64_t put = send_write(hosting, &once);
    hosting_settle(hosting);
    first = version_of(hosting, put);
    cr_assert_eq(hosting_put_many(hosting, 8), 8);
    hosting_restart_cold(hosting);
}

static void expect_cold(struct hosting *hosting, const char *value)
{
    uint64_t get = hosting_send_get(hosting, "cold", "");
    hosting_settle(hosting);
    cr_expect_str_eq(hosting_value(hosting, get), value);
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
        /* This write reads the oldest idempotency record. */
        {{PUT, "cold", "2", .idempotency_key = "twice"}, NK_OK, "2"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct hosting hosting;
        open_cold(&hosting);
        cr_assert_gt(first.index, 1);
        uint64_t write = send_write(&hosting, &cases[i].write);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_err(&hosting, write), cases[i].err, "case %zu", i);
        cr_expect_eq(hosting.tables.by_loop, 0, "case %zu: %zu", i, hosting.tables.by_loop);
        cr_expect_gt(hosting.tables.by_workers, 0, "case %zu", i);
        expect_cold(&hosting, cases[i].value);
        hosting_close(&hosting);
    }
}

/* Both attempts are prefetched and proposed. The duplicate is detected when it is applied. */
Test(shardhost_writes, concurrent_retry_is_applied_once)
{
    struct hosting hosting;
    open_cold(&hosting);
    struct write swap = {PUT, "cold", "2", "swap", true, first.index};
    uint64_t attempts[2] = {send_write(&hosting, &swap), send_write(&hosting, &swap)};
    hosting_settle(&hosting);
    Norikv__V1__Version versions[2] = {version_of(&hosting, attempts[0]),
                                       version_of(&hosting, attempts[1])};
    cr_expect_eq(versions[0].index, versions[1].index);
    uint64_t late = send_write(&hosting, &once);
    hosting_settle(&hosting);
    cr_expect_eq(version_of(&hosting, late).index, first.index);
    cr_expect_eq(hosting.tables.by_loop, 0);
    expect_cold(&hosting, "2");
    hosting_close(&hosting);
}

Test(shardhost_writes, does_not_prefetch_cached_blocks)
{
    struct hosting hosting;
    open_cold(&hosting);
    expect_cold(&hosting, "1");
    uint64_t write = send_write(&hosting, &removal);

    /* An unconditional put does not read the old value, even though it is on disk. */
    (void)hosting_send_put(&hosting, "k0", "2");
    cr_expect(nk_list_empty(&hosting.fake.jobs));
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, write), NK_OK);
    cr_expect_eq(hosting.tables.by_loop, 0);
    expect_cold(&hosting, "");
    hosting_close(&hosting);
}

Test(shardhost_writes, drops_canceled_or_expired_write)
{
    enum { CANCELLED, SWEPT, LATE, COUNT };
    for (size_t i = 0; i < COUNT; i++) {
        struct hosting hosting;
        open_cold(&hosting);
        uint64_t write = send_write(&hosting, &removal);
        if (i == CANCELLED) {
            hosting_cancel(&hosting, &write, 1);
        } else {
            fake_env_advance(&hosting.fake, 1000);
        }
        if (i == SWEPT) {
            hosting_tick(&hosting);
        }
        (void)fake_env_run_jobs(&hosting.fake);
        hosting_settle(&hosting);
        cr_expect_null(hosting_reply(&hosting, write), "case %zu", i);
        expect_cold(&hosting, "1");
        hosting_close(&hosting);
    }
}

Test(shardhost_writes, failed_prefetch_quarantines_the_shard)
{
    static const enum nk_err failures[] = {NK_IO, NK_CORRUPT};
    for (size_t i = 0; i < 2 * NK_COUNT_OF(failures); i++) {
        bool cancelled = i % 2 == 1;
        struct hosting hosting;
        open_cold(&hosting);
        hosting.tables.failure = failures[i / 2];
        uint64_t write = send_write(&hosting, &removal);
        uint64_t other = send_write(&hosting, &removal);
        if (cancelled) {
            hosting_cancel(&hosting, &write, 1);
        }
        hosting_settle(&hosting);
        cr_expect_eq(hosting_reply(&hosting, write) == NULL, cancelled, "case %zu", i);
        cr_expect(cancelled || hosting_err(&hosting, write) == NK_QUARANTINED, "case %zu", i);
        cr_expect_eq(hosting_err(&hosting, other), NK_QUARANTINED, "case %zu", i);
        cr_expect_eq(nk_health_status(hosting.fake.context.health), NK_DEGRADED);
        cr_expect_eq(hosting.tables.by_loop, 0, "case %zu", i);
        hosting.tables.failure = NK_OK;
        hosting_restart(&hosting);

        /* The rejected writes had no effect. */
        expect_cold(&hosting, "1");
        hosting_close(&hosting);
    }
}

Test(shardhost_writes, shutdown_does_not_wait_for_a_prefetch)
{
    for (size_t i = 0; i < 2; i++) {
        bool hangs = i == 1;
        struct hosting hosting;
        open_cold(&hosting);
        uint64_t write = send_write(&hosting, &removal);
        hosting_tick(&hosting);
        ops->stop(hosting.role);
        cr_expect(!ops->stopped(hosting.role));
        if (hangs) {
            /* Wait until housekeeping drops the expired request. */
            fake_env_advance(&hosting.fake, 3000);
            hosting_tick(&hosting);
            cr_expect(ops->stopped(hosting.role));
        }
        hosting_settle(&hosting);
        cr_expect(ops->stopped(hosting.role));
        cr_expect_eq(hosting_reply(&hosting, write) == NULL, hangs);
        cr_expect(hangs || hosting_err(&hosting, write) == NK_UNAVAILABLE);
        const char *reason;
        cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK, "%s", reason);
        hosting_restart(&hosting);
        expect_cold(&hosting, "1");
        hosting_close(&hosting);
    }
}

Test(shardhost_writes, rejects_write_when_the_worker_queue_is_full)
{
    struct hosting hosting;
    open_cold(&hosting);
    fake_env_fail(&hosting.fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    uint64_t write = send_write(&hosting, &removal);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, write), NK_BUSY);
    cr_expect_eq(hosting.tables.by_loop, 0);
    expect_cold(&hosting, "1");
    hosting_close(&hosting);
}

static void expect_client_requests(struct hosting *hosting, uint64_t pending, uint64_t rejected)
{
    uint64_t poll = hosting_send(hosting, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_CLIENT_LATENCIES,
                                 nk_bytes_of(NULL, 0));
    hosting_tick(hosting);
    cr_assert_eq(hosting_err(hosting, poll), NK_OK);
    ProtobufCBinaryData response = hosting_reply(hosting, poll)->response;
    Norikv__Internal__V1__ClientLatencies *report =
        norikv__internal__v1__client_latencies__unpack(NULL, response.len, response.data);
    cr_expect_eq(report->pending, pending);
    cr_expect_eq(report->rejected, rejected);
    norikv__internal__v1__client_latencies__free_unpacked(report, NULL);
}

Test(shardhost_writes, pending_and_rejected_writes_are_reported_for_backup_pacing)
{
    struct hosting hosting;
    open_cold(&hosting);
    expect_client_requests(&hosting, 0, 0);
    fake_env_fail(&hosting.fake, FAKE_ENV_WORKER_SUBMIT, 1, NK_BUSY);
    (void)send_write(&hosting, &removal);
    hosting_settle(&hosting);
    expect_client_requests(&hosting, 0, 1);
    (void)send_write(&hosting, &removal);
    expect_client_requests(&hosting, 1, 1);
    hosting_settle(&hosting);
    expect_client_requests(&hosting, 0, 1);
    hosting_close(&hosting);
}

/* A write counts against the memory limit while its blocks are being prefetched. */
Test(shardhost_writes, prefetching_writes_count_against_the_memory_limit)
{
    struct hosting hosting;
    open_cold(&hosting);
    const struct write large = {PUT, "cold", hosting_large_value(), .has_if_match = true};
    size_t most = NK_SHARDHOST_BYTES_MAX / (NK_VALUE_BYTES_MAX - 1) + 1;
    uint64_t write = 0;
    for (size_t i = 0; i <= most; i++) {
        write = send_write(&hosting, &large);
    }
    hosting_tick(&hosting);
    cr_expect_eq(hosting_err(&hosting, write), NK_BUSY);
    hosting_settle(&hosting);
    write = send_write(&hosting, &removal);
    hosting_settle(&hosting);

    /* The memory has been released. */
    cr_expect_eq(hosting_err(&hosting, write), NK_OK);
    hosting_close(&hosting);
}

/* The number of additional shards, which follow HOSTING_SHARD. */
#define OTHERS 4

static void lead_others(struct hosting *hosting)
{
    for (uint32_t i = 0; i < OTHERS; i++) {
        hosting->shard = HOSTING_SHARD + 1 + i;
        (void)hosting_send_put(hosting, "a", "1");
    }
    hosting_settle(hosting);
    hosting->shard = HOSTING_SHARD;
}

/* Fills a group commit with writes to the additional shards. */
static void fill_group_commit(struct hosting *hosting)
{
    for (size_t i = 0; i < NK_GROUP_COMMIT_BYTES_MAX / NK_MIB + 1; i++) {
        hosting->shard = HOSTING_SHARD + 1 + (uint32_t)i % OTHERS;
        (void)hosting_send_put(hosting, "large", hosting_large_value());
    }
    hosting->shard = HOSTING_SHARD;
}

/* Sends a delete whose prefetch completes while the group commit is full. */
static uint64_t fetch_into_a_full_group_commit(struct hosting *hosting)
{
    lead_others(hosting);
    uint64_t write = send_write(hosting, &removal);
    fill_group_commit(hosting);
    cr_assert_eq(fake_env_run_jobs(&hosting->fake), 1);
    return write;
}

/* The write is deferred, and its blocks are not read again. */
Test(shardhost_writes, defers_prefetched_write_if_the_group_commit_is_full)
{
    for (size_t i = 0; i < 2; i++) {
        bool cancelled = i == 1;
        struct hosting hosting;
        open_cold(&hosting);
        uint64_t write = fetch_into_a_full_group_commit(&hosting);
        size_t reads = hosting.tables.by_workers;
        if (cancelled) {
            hosting_cancel(&hosting, &write, 1);
        }
        uint64_t submitted = hosting.fake.calls[FAKE_ENV_WORKER_SUBMIT];

        /* Start the group commit. */
        hosting_tick(&hosting);
        cr_expect_eq(hosting.fake.calls[FAKE_ENV_WORKER_SUBMIT], submitted + 1);
        cr_expect_eq(hosting.tables.by_workers, reads);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_reply(&hosting, write) == NULL, cancelled);
        cr_expect_eq(hosting.tables.by_loop, 0);
        expect_cold(&hosting, cancelled ? "1" : "");
        hosting_close(&hosting);
    }
}

Test(shardhost_writes, prefetches_after_a_deferred_write_resumes)
{
    struct hosting hosting;
    open_cold(&hosting);
    lead_others(&hosting);
    fill_group_commit(&hosting);
    uint64_t write = send_write(&hosting, &removal);
    cr_expect(nk_list_empty(&hosting.fake.jobs));
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, write), NK_OK);
    cr_expect_eq(hosting.tables.by_loop, 0);
    expect_cold(&hosting, "");
    hosting_close(&hosting);
}

static uint64_t send_named(struct hosting *hosting, const char *name, size_t number)
{
    char key[24];
    (void)snprintf(key, sizeof key, "%s%zu", name, number);
    const struct write write = {PUT, key, "1", .idempotency_key = key};
    return send_write(hosting, &write);
}

/* Each write evicts an old idempotency record, and those records span several blocks. */
Test(shardhost_writes, prefetches_for_a_burst_of_idempotency_keys)
{
    struct hosting hosting;
    hosting_open_tables(&hosting);
    hosting.fake.config.limits.idempotency_max_per_shard = 1000;
    for (size_t i = 0; i < 1000; i++) {
        (void)send_named(&hosting, "old", i);
        if (i % 20 == 0) {
            hosting_settle(&hosting);
        }
    }
    for (size_t i = 0; i < 100; i++) {
        (void)hosting_send_put(&hosting, "k", hosting_long_value());
        hosting_settle(&hosting);
    }
    hosting_restart_cold(&hosting);
    for (size_t burst = 0; burst < 3; burst++) {
        uint64_t writes[300];
        for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
            writes[i] = send_named(&hosting, "new", burst * 1000 + i);
        }
        hosting_settle(&hosting);
        for (size_t i = 0; i < NK_COUNT_OF(writes); i++) {
            cr_expect_eq(hosting_err(&hosting, writes[i]), NK_OK);
        }
        cr_expect_eq(hosting.tables.by_loop, 0, "burst %zu: %zu", burst, hosting.tables.by_loop);
        cr_expect_gt(hosting.tables.by_workers, 0);
    }
    hosting_close(&hosting);
}

Test(shardhost_writes, compaction_read_error_quarantines_the_shard)
{
    struct hosting hosting;
    hosting_open_tables(&hosting);

    /* Only compactions read tables in this test. */
    hosting.tables.failure = NK_IO;
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < 40 && err == NK_OK; i++) {
        uint64_t put = hosting_send_put(&hosting, "k", hosting_long_value());
        hosting_settle(&hosting);
        err = hosting_err(&hosting, put);
    }
    cr_expect_eq(err, NK_QUARANTINED);
    const char *reason;
    cr_expect_eq(hosting_fault(&hosting, &reason), NK_OK, "%s", reason);
    hosting.shard = HOSTING_SHARD + 1;
    uint64_t put = hosting_send_put(&hosting, "k", hosting_long_value());
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    hosting_close(&hosting);
}

/* Blocks that are evicted while the write is deferred are prefetched again when it is applied. If
 * the cache retains nothing, the event loop falls back to a blocking read. */
Test(shardhost_writes, applies_deferred_write_without_a_block_cache)
{
    struct hosting hosting;
    open_cold(&hosting);
    hosting.fake.config.lsm.block_cache_bytes = 0;

    /* Prevent flushes and compactions. */
    hosting.fake.config.lsm.memtable_bytes = 64 * NK_MIB;
    hosting.fake.config.raft.segment_bytes = 64 * NK_MIB;
    hosting_restart_cold(&hosting);
    uint64_t write = fetch_into_a_full_group_commit(&hosting);
    size_t reads = hosting.tables.by_workers;
    cr_expect_gt(reads, 0);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, write), NK_OK);
    cr_expect_gt(hosting.tables.by_workers, reads);
    cr_expect_gt(hosting.tables.by_loop, 0);
    expect_cold(&hosting, "");
    hosting_close(&hosting);
}

Test(shardhost_writes, commit_timeout_grows_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t waited_ms;
        bool rejected;
    } cases[] = {{0, 4999, false}, {0, 5000, true}, {510, 12999, false}, {510, 13000, true}};
    static struct trio trio;
    trio_open(&trio);
    /* The clock must be older than the oldest proposal. */
    trio_run(&trio, 13000);
    struct hosting *leader = &trio.hosts[0];
    struct host *host = leader->role;
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        for (size_t at = 0; at < peers_count(host->peers); at++) {
            struct liveness_peer *peer =
                liveness_find(peers_liveness(host->peers), peers_store_at(host->peers, at));
            peer->round_trip_ms = (struct nk_round_trip){0};
            nk_round_trip_add(&peer->round_trip_ms, cases[i].round_trip_ms, 0, 1);
        }
        host->by_id[HOSTING_SHARD]->log.proposed_at_us =
            host_now_us(host) - cases[i].waited_ms * NK_US_PER_MS;
        cr_expect_eq(trio_put(&trio, 0, "key", "value"), cases[i].rejected ? NK_BUSY : NK_OK,
                     "case %zu", i);
    }
    trio_close(&trio);
}
