/* Tests scans whose pages are read from one snapshot. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/codec.h"
#include "proto/binary.h"
#include "proto/norikv/internal/v1/backup.pb-c.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/shardhost/engine/kv/command.h"
#include "services/shardhost/lifecycle/destroy.h"
#include "services/shardhost/replica/scan_snapshots.h"
#include "tests/unit/shardhost/test_cluster.h"

#define OP(name) NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_##name

static struct test_host node;

/* A scan of the keys before "k", with one key per page. */
struct listing {
    uint32_t shard;
    uint64_t user;
    const char *consistency;

    /* These fields describe the last page. */
    bool is_snapshot;
    bool has_more;
    uint64_t ttl_ms;
    uint8_t snapshot[32];
    size_t snapshot_size;
    char start[32];
    size_t start_size;
};

static uint64_t request_page(struct test_host *host, struct listing *listing)
{
    Norikv__Internal__V1__ShardScanRequest request = NORIKV__INTERNAL__V1__SHARD_SCAN_REQUEST__INIT;
    host->shard = listing->shard;
    request.shards = &listing->shard;
    request.n_shards = 1;
    request.start = nk_binary_of(nk_bytes_of(listing->start, listing->start_size));
    request.end = nk_binary_of(nk_bytes_of_string("k"));
    request.consistency = (char *)(listing->consistency != NULL ? listing->consistency : "");
    request.items_max = 1;
    request.bytes_max = NK_MIB;
    request.continued = listing->start_size > 0;
    request.prefer_snapshot = !request.continued;
    request.snapshot = (ProtobufCBinaryData){listing->snapshot_size, listing->snapshot};
    request.user = listing->user;
    return test_host_send_message(host, OP(SCAN), &request.base);
}

/* Returns the page as "NAME=VALUE", "" if it has no key, "lost", or the name of another error. */
static const char *receive_page(struct test_host *host, struct listing *listing, uint64_t id)
{
    enum nk_err err = test_host_err(host, id);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(host, id);
    if (err != NK_OK) {
        bool is_lost = err == NK_OUT_OF_RANGE && strncmp(reply->message, "SNAPSHOT_LOST", 13) == 0;
        return is_lost ? "lost" : nk_err_name(err);
    }
    const Norikv__Internal__V1__ShardScanResponse *response =
        (const void *)nk_unpack(&norikv__internal__v1__shard_scan_response__descriptor,
                                nk_bytes_of_binary(reply->response), &host->fake.unpacked);
    listing->is_snapshot = response->is_snapshot;
    listing->has_more = response->last_key.len > 0;
    if (response->snapshot.len > 0) {
        cr_assert_eq(response->snapshot.len, sizeof listing->snapshot);
        cr_expect_str_eq(response->snapshot_node, host->fake.config.node_id);
        memcpy(listing->snapshot, response->snapshot.data, sizeof listing->snapshot);
        listing->snapshot_size = sizeof listing->snapshot;
    }
    if (response->last_key.len > 0) {
        memcpy(listing->start, response->last_key.data, response->last_key.len);
        listing->start[response->last_key.len] = '\0';
        listing->start_size = response->last_key.len + 1;
    }
    const Norikv__V1__ScanResponse *page =
        (const void *)nk_unpack(&norikv__v1__scan_response__descriptor,
                                nk_bytes_of_binary(response->items), &host->fake.unpacked);
    if (page->n_items == 0) {
        return "";
    }
    static char text[32];
    const Norikv__V1__KeyValue *item = page->items[0];
    listing->ttl_ms = item->ttl_ms;
    (void)snprintf(text, sizeof text, "%c=%.*s", item->key.data[0], (int)item->value.len,
                   (const char *)item->value.data);
    return text;
}

static const char *next_page(struct listing *listing)
{
    uint64_t id = request_page(&node, listing);
    test_host_settle(&node);
    return receive_page(&node, listing, id);
}

/* Reads the next page without advancing the caller's listing. */
static const char *peek_page(struct listing listing)
{
    return next_page(&listing);
}

static void expect_ok(uint64_t id)
{
    test_host_settle(&node);
    cr_assert_eq(test_host_err(&node, id), NK_OK);
}

static void put_keys(uint32_t shard, const char *value)
{
    node.shard = shard;
    expect_ok(test_host_send_put(&node, "a", value));
    expect_ok(test_host_send_put(&node, "b", value));
    expect_ok(test_host_send_put(&node, "c", value));
}

static struct listing begin_listing(uint32_t shard, uint64_t user)
{
    struct listing listing = {.shard = shard, .user = user};
    cr_assert_eq(next_page(&listing)[0], 'a');
    cr_assert(listing.is_snapshot);
    return listing;
}

static struct replica *replica_of(uint32_t shard)
{
    return ((struct host *)node.role)->by_shard[shard];
}

/* Replaces the memtable of a shard with a table. */
static void flush(uint32_t shard)
{
    node.shard = shard;
    cr_assert_eq(test_host_put_many(&node, 2), 2);
    lsm_request_flush(replica_of(shard)->db);
    test_host_settle(&node);
}

/* Replaces all tables of a shard. */
static void compact(uint32_t shard)
{
    flush(shard);
    lsm_request_compaction(replica_of(shard)->db);
    test_host_settle(&node);
}

static void advance(uint64_t span_ms)
{
    fake_env_advance(&node.fake, span_ms);
    test_host_settle(&node);
}

static uint64_t metric(const char *suffix)
{
    char name[64];
    (void)snprintf(name, sizeof name, "shardhost_scan_%s", suffix);
    test_host_tick(&node);
    return fake_env_metric(&node.fake, name);
}

static void setup(void)
{
    test_host_open_tables(&node);
    put_keys(TEST_HOST_SHARD, "1");
}

static void teardown(void)
{
    test_host_close(&node);
}

TestSuite(shardhost_scan_snapshot, .init = setup, .fini = teardown, .timeout = 60);

Test(shardhost_scan_snapshot, later_pages_ignore_later_writes)
{
    flush(TEST_HOST_SHARD);
    expect_ok(test_host_send_put(&node, "c", "2"));
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    expect_ok(test_host_send_delete(&node, "a"));
    expect_ok(test_host_send_delete(&node, "b"));
    expect_ok(test_host_send_put(&node, "c", "3"));
    expect_ok(test_host_send_put(&node, "d", "3"));

    /* This scan reports that the range before "c" is empty. */
    cr_expect_str_eq(peek_page((struct listing){.shard = TEST_HOST_SHARD}), "c=3");
    cr_expect_str_eq(next_page(&listing), "b=1");
    compact(TEST_HOST_SHARD);

    /* The last page can be repeated. */
    cr_expect_str_eq(peek_page(listing), "c=2");
    cr_expect_str_eq(peek_page(listing), "c=2");
}

Test(shardhost_scan_snapshot, a_single_page_retains_nothing_and_needs_no_worker)
{
    expect_ok(test_host_send_delete(&node, "b"));
    expect_ok(test_host_send_delete(&node, "c"));
    compact(TEST_HOST_SHARD);
    cr_assert_str_eq(peek_page((struct listing){.shard = TEST_HOST_SHARD}), "a=1");
    struct listing listing = {.shard = TEST_HOST_SHARD};
    uint64_t id = request_page(&node, &listing);
    test_host_tick(&node);
    cr_expect_str_eq(receive_page(&node, &listing, id), "a=1");
    cr_expect(listing.is_snapshot && listing.snapshot_size == 0);
    cr_expect_eq(metric("snapshots"), 0);
}

Test(shardhost_scan_snapshot, scans_of_different_states_share_a_snapshot)
{
    struct listing first = begin_listing(TEST_HOST_SHARD, 1);
    put_keys(TEST_HOST_SHARD, "2");
    struct listing second = begin_listing(TEST_HOST_SHARD, 1);
    put_keys(TEST_HOST_SHARD, "3");
    cr_expect_eq(metric("snapshots"), 1);
    cr_expect_str_eq(next_page(&first), "b=1");
    cr_expect_str_eq(next_page(&second), "b=2");
}

Test(shardhost_scan_snapshot, an_idle_snapshot_releases_its_tables)
{
    flush(TEST_HOST_SHARD);
    put_keys(TEST_HOST_SHARD, "2");
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    cr_expect_eq(metric("snapshot_disk_bytes"), 0);
    compact(TEST_HOST_SHARD);
    struct lsm_engine *engine = ((struct host *)node.role)->engine;
    struct lsm_space space = lsm_engine_space(engine);
    cr_expect_gt(space.file_bytes, space.table_bytes);
    cr_expect_eq(metric("snapshot_disk_bytes"), space.file_bytes - space.table_bytes);
    for (int i = 0; i < 3; i++) {
        advance(29999);
        cr_expect_str_eq(peek_page(listing), "b=2");
    }
    advance(30000);
    cr_expect_eq(metric("snapshots") + metric("snapshot_disk_bytes"), 0);
    space = lsm_engine_space(engine);
    cr_expect_eq(space.file_bytes, space.table_bytes);
    cr_expect_str_eq(peek_page(listing), "lost");
    cr_expect_eq(metric("snapshots_lost_total"), 1);
}

Test(shardhost_scan_snapshot, a_restart_loses_the_snapshot)
{
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    test_host_restart_cold(&node);
    (void)begin_listing(TEST_HOST_SHARD, 1);
    cr_expect_str_eq(next_page(&listing), "lost");
}

Test(shardhost_scan_snapshot, a_restore_loses_the_snapshot)
{
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    Norikv__Internal__V1__RestoreCommand command = NORIKV__INTERNAL__V1__RESTORE_COMMAND__INIT;
    command.step = KV_RESTORE_STEP(CLOSE);
    command.operation = 1;
    expect_ok(test_host_send_message(&node, OP(RESTORE), &command.base));
    cr_expect_str_eq(next_page(&listing), "lost");
    cr_expect_eq(metric("snapshots"), 0);
}

Test(shardhost_scan_snapshot, a_quarantine_releases_the_snapshots)
{
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    (void)begin_listing(TEST_HOST_SHARD, 2);
    replica_quarantine(replica_of(TEST_HOST_SHARD), NK_CORRUPT, "reading",
                       lsm_last_fault(replica_of(TEST_HOST_SHARD)->db));
    cr_expect_eq(metric("snapshots"), 0);
    cr_expect_str_eq(next_page(&listing), "quarantined");
}

Test(shardhost_scan_snapshot, a_forged_point_reveals_no_other_state)
{
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    put_keys(TEST_HOST_SHARD + 1, "1");
    put_keys(TEST_HOST_SHARD, "2");
    static const struct {
        size_t offset;
        int64_t change;
    } forgeries[] = {{0, 2}, {8, -1}, {8, 1}, {16, 1000000}, {24, -1}};
    for (size_t i = 0; i < NK_COUNT_OF(forgeries); i++) {
        struct listing forged = listing;
        uint8_t *field = forged.snapshot + forgeries[i].offset;
        nk_put_u64(field, nk_get_u64(field) + (uint64_t)forgeries[i].change);
        cr_expect_str_eq(next_page(&forged), "lost", "forgery %zu", i);
    }
    struct listing other_user = listing;
    other_user.user = 2;
    cr_expect_str_eq(next_page(&other_user), "lost");
    struct listing other_shard = listing;
    other_shard.shard++;
    cr_expect_str_eq(next_page(&other_shard), "lost");
    struct listing truncated = listing;
    truncated.snapshot_size--;
    cr_expect_str_eq(next_page(&truncated), "lost");
    cr_expect_str_eq(next_page(&listing), "b=1");
}

/* ---- Expiration ---- */

Test(shardhost_scan_snapshot, keys_expire_by_the_time_of_the_first_page)
{
    expect_ok(test_host_send_put_with_ttl(&node, "b", 10));
    expect_ok(test_host_send_put_with_ttl(&node, "c", 1000));
    fake_env_advance(&node.fake, 400);
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    advance(5000);
    compact(TEST_HOST_SHARD);
    cr_expect_eq(next_page(&listing)[0], 'c');
    cr_expect_eq(listing.ttl_ms, 600);
}

Test(shardhost_scan_snapshot, an_uncommitted_write_that_extends_a_ttl_is_not_missed)
{
    expect_ok(test_host_send_put_with_ttl(&node, "b", 10));
    (void)test_host_send_put(&node, "b", "renewed");
    fake_env_advance(&node.fake, 20);
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    cr_expect_str_eq(next_page(&listing), "b=renewed");
}

Test(shardhost_scan_snapshot, a_full_log_fails_only_a_page_with_an_unreplicated_expiration)
{
    expect_ok(test_host_send_put_with_ttl(&node, "c", 10));
    disk_set_log_full(&replica_of(TEST_HOST_SHARD)->host->disk, true);
    fake_env_advance(&node.fake, 20);
    struct listing listing = begin_listing(TEST_HOST_SHARD, 1);
    cr_expect_str_eq(next_page(&listing), "b=1");
    cr_expect_str_eq(next_page(&listing), "lost");
}

/* ---- Limits ---- */

static uint64_t write_buffer_bytes(void)
{
    return (uint64_t)nk_gauge_get(
        &lsm_engine_stats(((struct host *)node.role)->engine)->memtable_bytes);
}

Test(shardhost_scan_snapshot, snapshots_need_no_memory_after_a_flush)
{
    node.fake.config.memory.scan_bytes = 0;
    node.fake.config.lsm.write_buffer_total_bytes = 0;
    flush(TEST_HOST_SHARD);
    uint64_t flushed_bytes = write_buffer_bytes();
    struct listing listings[12];
    char text[16];
    for (size_t i = 0; i < NK_COUNT_OF(listings); i++) {
        (void)snprintf(text, sizeof text, "%zu", i);
        put_keys(TEST_HOST_SHARD, text);
        listings[i] = begin_listing(TEST_HOST_SHARD, i % 2);
        if (i % 3 == 2) {
            put_keys(TEST_HOST_SHARD, "later");
            flush(TEST_HOST_SHARD);
            cr_expect_eq(write_buffer_bytes(), flushed_bytes);
        }
    }
    compact(TEST_HOST_SHARD);
    for (size_t i = 0; i < NK_COUNT_OF(listings); i++) {
        (void)snprintf(text, sizeof text, "b=%zu", i);
        cr_expect_str_eq(next_page(&listings[i]), text);
    }
}

/* Retains a snapshot of the shard for each user from `first_user` to `last_user`. */
static void retain_for_users(uint32_t shard, uint64_t first_user, uint64_t last_user)
{
    struct kv_scan_source source = {0};
    kv_reader_acquire(replica_of(shard)->kv, &source.reader);
    lsm_snapshot_retain(source.reader.snapshot);
    for (uint64_t user = first_user; user <= last_user; user++) {
        (void)scan_snapshots_retain(replica_of(shard), user, &source);
    }
    kv_reader_release(&source.reader);
}

/* Leaves room for `count` snapshots, and gives each of the others to a user of its own. */
static void limit_snapshots(size_t count)
{
    put_keys(TEST_HOST_SHARD + 2, "1");
    retain_for_users(TEST_HOST_SHARD + 2, 100, 99 + SCAN_SNAPSHOTS_MAX - count);
}

Test(shardhost_scan_snapshot, a_greedy_user_loses_only_its_own_snapshots)
{
    struct listing modest = begin_listing(TEST_HOST_SHARD, 1);
    limit_snapshots(5);
    put_keys(TEST_HOST_SHARD + 1, "1");
    struct listing greedy[12];
    for (size_t i = 0; i < NK_COUNT_OF(greedy); i++) {
        greedy[i] = begin_listing(TEST_HOST_SHARD + 1, 2);
        flush(TEST_HOST_SHARD + 1);
        cr_expect_str_eq(peek_page(greedy[0]), "b=1");
    }
    cr_expect_eq(metric("snapshots"), SCAN_SNAPSHOTS_MAX);
    cr_expect_str_eq(next_page(&greedy[1]), "lost");
    cr_expect_str_eq(next_page(&modest), "b=1");
}

Test(shardhost_scan_snapshot, abandoned_and_finished_scans_do_not_evict_a_paused_scan)
{
    struct listing paused = begin_listing(TEST_HOST_SHARD, 1);
    cr_expect_str_eq(next_page(&paused), "b=1");
    flush(TEST_HOST_SHARD);
    limit_snapshots(5);
    for (size_t i = 0; i < 24; i++) {
        struct listing other = begin_listing(TEST_HOST_SHARD, 1);
        while (i % 2 == 0 && other.has_more) {
            cr_assert_str_neq(next_page(&other), "lost");
        }
        flush(TEST_HOST_SHARD);
    }
    cr_expect_gt(metric("snapshots_evicted_total"), 12);
    cr_expect_str_eq(next_page(&paused), "c=1");
}

Test(shardhost_scan_snapshot, a_shared_table_counts_once_until_its_last_snapshot_is_released)
{
    (void)begin_listing(TEST_HOST_SHARD, 1);
    advance(10000);
    (void)begin_listing(TEST_HOST_SHARD, 2);
    put_keys(TEST_HOST_SHARD, "2");
    flush(TEST_HOST_SHARD);
    uint64_t bytes = metric("snapshot_disk_bytes");
    cr_expect_gt(bytes, 0);
    advance(20000);
    cr_expect_eq(metric("snapshots"), 1);
    cr_expect_eq(metric("snapshot_disk_bytes"), bytes);
}

Test(shardhost_scan_snapshot, a_full_disk_evicts_only_snapshots_with_obsolete_tables)
{
    flush(TEST_HOST_SHARD);
    struct listing obsolete = begin_listing(TEST_HOST_SHARD, 1);
    compact(TEST_HOST_SHARD);
    struct listing current = begin_listing(TEST_HOST_SHARD, 1);
    cr_assert_gt(metric("snapshot_disk_bytes"), 0);
    sim_fs_limit_space(node.fake.fs, sim_fs_used_bytes(node.fake.fs) + NK_KIB);
    advance(1000);
    cr_expect_eq(metric("snapshot_disk_bytes"), 0);
    cr_expect_str_eq(next_page(&obsolete), "lost");
    cr_expect_str_eq(next_page(&current), "b=1");
}

Test(shardhost_scan_snapshot, the_number_of_snapshots_is_limited)
{
    struct listing modest = begin_listing(TEST_HOST_SHARD, 1);
    struct listing greedy = begin_listing(TEST_HOST_SHARD, 2);
    put_keys(TEST_HOST_SHARD + 1, "1");
    (void)begin_listing(TEST_HOST_SHARD + 1, 2);
    retain_for_users(TEST_HOST_SHARD, 3, SCAN_SNAPSHOTS_MAX);
    cr_expect_eq(metric("snapshots"), SCAN_SNAPSHOTS_MAX);
    cr_expect_str_eq(next_page(&greedy), "lost");
    cr_expect_str_eq(next_page(&modest), "b=1");
}

/* ---- Clusters ---- */

static struct test_cluster cluster;

static void setup_cluster(void)
{
    test_cluster_open(&cluster);
    cr_assert_eq(test_cluster_put(&cluster, 0, "a", "1"), NK_OK);
    cr_assert_eq(test_cluster_put(&cluster, 0, "b", "1"), NK_OK);
    test_cluster_run(&cluster, 500);
}

static void teardown_cluster(void)
{
    test_cluster_close(&cluster);
}

TestSuite(shardhost_scan_snapshot_cluster, .init = setup_cluster, .fini = teardown_cluster,
          .timeout = 60);

static const char *page_at(size_t at, struct listing *listing)
{
    uint64_t id = request_page(&cluster.hosts[at], listing);
    test_cluster_run(&cluster, 20);
    return receive_page(&cluster.hosts[at], listing, id);
}

static struct replica *replica_at(size_t at)
{
    return ((struct host *)cluster.hosts[at].role)->by_shard[TEST_HOST_SHARD];
}

Test(shardhost_scan_snapshot_cluster, a_former_leader_keeps_serving_its_snapshot)
{
    struct listing listing = {.shard = TEST_HOST_SHARD, .consistency = "linearizable"};
    cr_assert_str_eq(page_at(0, &listing), "a=1");
    cr_assert_eq(replica_transfer_leadership(replica_at(0), replica_at(1)->replica_id), NK_OK);
    test_cluster_run(&cluster, 100);
    cr_assert_eq(test_cluster_put(&cluster, 1, "b", "2"), NK_OK);
    test_cluster_run(&cluster, 500);
    cr_expect_str_eq(page_at(1, &listing), "lost");
    cr_expect_str_eq(page_at(0, &listing), "b=1");
}

Test(shardhost_scan_snapshot_cluster, a_snapshot_does_not_delay_the_destruction_of_its_replica)
{
    struct listing listing = {.shard = TEST_HOST_SHARD, .consistency = "stale_ok"};
    cr_assert_str_eq(page_at(2, &listing), "a=1");
    test_cluster_isolate(&cluster, 2, true);

    /* The source stands for a first page that is being read while the replica is removed. */
    struct replica *replica = replica_at(2);
    struct kv_scan_source source = {0};
    kv_reader_acquire(replica->kv, &source.reader);
    destroy_begin(replica);
    cr_expect_eq(scan_snapshots_retain(replica, 1, &source).id, 0);
    kv_reader_release(&source.reader);
    test_cluster_run(&cluster, 500);
    cr_expect_null(replica_at(2));
    cr_expect_str_eq(page_at(2, &listing), "not_leader");
}

static uint64_t send_txn_read(struct test_host *host, const char *key)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    get.key = test_host_key(host, key);
    Norikv__V1__Op op = NORIKV__V1__OP__INIT;
    op.op_case = NORIKV__V1__OP__OP_GET;
    op.get = &get;
    Norikv__V1__TxnRequest txn = NORIKV__V1__TXN_REQUEST__INIT;
    txn.ops = (Norikv__V1__Op *[]){&op};
    txn.n_ops = 1;
    return test_host_send_message(host, OP(TXN_READ), &txn.base);
}

/* Sends a get, a scan and a read-only transaction to host 0 while it is transferring the leadership
 * to host 1, whose disk is stalled. Each request needs a CLOCK command, because "a" has expired.
 * Writes their IDs to `out_ids`. */
static void read_expired_key_during_transfer(struct listing *listing, uint64_t out_ids[3])
{
    struct test_host *leader = &cluster.hosts[0];
    leader->timeout_ms = 10000;
    cluster.disk_stalled[1] = true;
    uint64_t put = test_host_send_put_with_ttl(leader, "a", 20);
    test_cluster_run(&cluster, 10);
    cr_assert_eq(test_host_err(leader, put), NK_OK);
    cr_assert_eq(replica_transfer_leadership(replica_at(0), replica_at(1)->replica_id), NK_OK);
    test_cluster_run(&cluster, 20);
    out_ids[0] = test_host_send_get(leader, "a", "");
    out_ids[1] = request_page(leader, listing);
    out_ids[2] = send_txn_read(leader, "a");
    test_cluster_run(&cluster, 10);
    cr_assert(replica_at(0)->transferring);
}

Test(shardhost_scan_snapshot_cluster, reads_of_an_expired_key_are_redirected_after_a_transfer)
{
    struct listing listing = {.shard = TEST_HOST_SHARD};
    uint64_t ids[3];
    read_expired_key_during_transfer(&listing, ids);
    cluster.disk_stalled[1] = false;
    test_cluster_run(&cluster, 100);
    cr_assert(replica_at(1)->is_leader);
    cr_expect_eq(test_host_err(&cluster.hosts[0], ids[0]), NK_NOT_LEADER);
    cr_expect_str_eq(receive_page(&cluster.hosts[0], &listing, ids[1]), "not_leader");
    cr_expect_eq(test_host_err(&cluster.hosts[0], ids[2]), NK_NOT_LEADER);
}

Test(shardhost_scan_snapshot_cluster, reads_of_an_expired_key_are_served_after_a_failed_transfer)
{
    struct listing listing = {.shard = TEST_HOST_SHARD};
    uint64_t ids[3];
    read_expired_key_during_transfer(&listing, ids);
    test_cluster_run(&cluster, 5000);
    cr_expect_str_eq(receive_page(&cluster.hosts[0], &listing, ids[1]), "b=1");
    cr_expect_str_eq(test_host_value(&cluster.hosts[0], ids[0]), "");
    cr_expect_eq(test_host_err(&cluster.hosts[0], ids[2]), NK_OK);
}
