/* Tests how a shardhost waits for the shards of a scan, and which shards it reports as covered. */

#include <criterion/criterion.h>

#include "proto/frame.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "services/shardhost/lifecycle/lifecycle.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"
#include "tests/unit/shardhost/test_cluster.h"

TestSuite(shardhost_scan, .timeout = 60);

typedef Norikv__Internal__V1__ShardScanRequest scan_request;

/* Returns a request for `count` consecutive shards, starting with TEST_HOST_SHARD. */
static scan_request request_for(size_t count, const char *consistency)
{
    static uint32_t shards[] = {TEST_HOST_SHARD, TEST_HOST_SHARD + 1, TEST_HOST_SHARD + 2};
    scan_request request = NORIKV__INTERNAL__V1__SHARD_SCAN_REQUEST__INIT;
    request.shards = shards;
    request.n_shards = count;
    request.consistency = (char *)consistency;
    request.items_max = 100;
    request.bytes_max = 1 << 20;
    return request;
}

static uint64_t send_scan(struct test_host *node, scan_request request)
{
    node->shard = TEST_HOST_SHARD;
    return test_host_send_message(node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SCAN,
                                  &request.base);
}

/* Checks the number of shards and items in a successful response. */
static void expect_page(struct test_host *node, uint64_t id, size_t shard_count, size_t item_count)
{
    cr_assert_eq(test_host_err(node, id), NK_OK);
    const ProtobufCBinaryData *packed = &test_host_reply(node, id)->response;
    struct nk_arena arena;
    nk_arena_init(&arena, 64 * NK_KIB, 0);
    const Norikv__Internal__V1__ShardScanResponse *response =
        (const void *)nk_unpack(&norikv__internal__v1__shard_scan_response__descriptor,
                                nk_bytes_of(packed->data, packed->len), &arena);
    const Norikv__V1__ScanResponse *page =
        (const void *)nk_unpack(&norikv__v1__scan_response__descriptor,
                                nk_bytes_of(response->items.data, response->items.len), &arena);
    cr_expect_eq(response->n_shards, shard_count);
    cr_expect_eq(page->n_items, item_count);
    nk_arena_deinit(&arena);
}

static void put_with_ttl(struct test_host *node, uint32_t shard, uint64_t ttl_ms)
{
    node->shard = shard;
    uint64_t put = test_host_send_put_with_ttl(node, "key", ttl_ms);
    test_host_settle(node);
    cr_assert_eq(test_host_err(node, put), NK_OK);
}

Test(shardhost_scan, an_uncommitted_write_that_extends_a_ttl_is_not_missed)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, TEST_HOST_SHARD + 1, 10);
    put_with_ttl(&node, TEST_HOST_SHARD + 2, 10);

    /* The write is stamped before the key expires, but is applied after the scan has started. */
    (void)test_host_send_put(&node, "key", "renewed");
    fake_env_advance(&node.fake, 20);
    uint64_t scan = send_scan(&node, request_for(3, ""));
    test_host_settle(&node);
    expect_page(&node, scan, 3, 1);
    test_host_close(&node);
}

Test(shardhost_scan, a_canceled_or_expired_scan_gets_no_response)
{
    struct test_host node;
    test_host_open_cold(&node);
    uint64_t canceled = send_scan(&node, request_for(2, ""));
    uint64_t served = send_scan(&node, request_for(2, ""));
    test_host_tick(&node);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_scans"), 2);
    test_host_cancel(&node, &canceled, 1);
    (void)fake_env_run_jobs(&node.fake);
    test_host_tick(&node);
    cr_expect_null(test_host_reply(&node, canceled));
    expect_page(&node, served, 2, 8);

    /* The blocks are cached now, so only a later page still needs a worker. */
    scan_request later_page = request_for(2, "");
    later_page.continued = true;
    uint64_t expired = send_scan(&node, later_page);
    test_host_tick(&node);
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_null(test_host_reply(&node, expired));
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_scans"), 0);
    cr_expect_eq(node.tables.loop_calls, 0);
    test_host_close(&node);
}

Test(shardhost_scan, a_corrupt_shard_is_quarantined_and_not_covered)
{
    struct test_host node;
    test_host_open_cold(&node);
    put_with_ttl(&node, TEST_HOST_SHARD - 1, 0);
    node.tables.failure = NK_CORRUPT;
    scan_request request = request_for(2, "");
    request.shards = (uint32_t[]){TEST_HOST_SHARD - 1, TEST_HOST_SHARD};
    uint64_t scan =
        test_host_send_message(&node, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_SCAN, &request.base);
    test_host_settle(&node);
    expect_page(&node, scan, 1, 1);

    scan = send_scan(&node, request_for(2, ""));
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, scan), NK_QUARANTINED);
    test_host_close(&node);
}

Test(shardhost_scan, gets_do_not_delay_later_pages)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, TEST_HOST_SHARD, 0);
    scan_request later_page = request_for(1, "");
    later_page.continued = true;
    for (int i = 0; i < 2; i++) {
        uint64_t page = send_scan(&node, later_page);
        test_host_tick(&node);
        (void)test_host_send_get(&node, "key", "");
        fake_env_advance(&node.fake, 50);
        test_host_settle(&node);
        expect_page(&node, page, 1, 1);
    }
    test_host_close(&node);
}

Test(shardhost_scan, a_listing_needs_no_worker_and_skips_empty_shards)
{
    struct test_host node;
    test_host_open(&node);
    for (uint32_t i = 0; i < 3; i++) {
        put_with_ttl(&node, TEST_HOST_SHARD + i, 0);
    }
    scan_request request = request_for(3, "");
    request.start = (ProtobufCBinaryData){1, (uint8_t[]){'x'}};
    uint64_t scan = send_scan(&node, request);
    test_host_tick(&node);
    expect_page(&node, scan, 3, 0);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_scanned_shards_total"), 0);
    test_host_close(&node);
}

Test(shardhost_scan, a_burst_of_listings_is_spread_over_several_ticks)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, TEST_HOST_SHARD, 0);
    uint64_t last = 0;
    for (int i = 0; i < 100; i++) {
        last = send_scan(&node, request_for(1, ""));
    }
    cr_expect_leq(shardhost_role_ops.tick(node.role), node.fake.now_us);
    cr_expect_null(test_host_reply(&node, last));
    for (int i = 0; i < 10; i++) {
        test_host_tick(&node);
    }
    expect_page(&node, last, 1, 1);
    test_host_close(&node);
}

Test(shardhost_scan, later_pages_do_not_delay_a_listing)
{
    struct test_host node;
    test_host_open(&node);
    put_with_ttl(&node, TEST_HOST_SHARD, 0);
    scan_request later_page = request_for(1, "");
    later_page.continued = true;
    for (int i = 0; i < 100; i++) {
        (void)send_scan(&node, later_page);
        test_host_tick(&node);
    }
    uint64_t listing = send_scan(&node, request_for(1, ""));
    test_host_tick(&node);
    expect_page(&node, listing, 1, 1);
    test_host_settle(&node);
    cr_expect_eq(fake_env_metric(&node.fake, "shardhost_scans"), 0);
    test_host_close(&node);
}

Test(shardhost_scan, each_consistency_level_has_the_rules_of_a_get)
{
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    struct test_host *leader = &cluster.hosts[0];
    struct test_host *follower = &cluster.hosts[1];
    cr_assert_eq(test_cluster_put(&cluster, 0, "key", "v"), NK_OK);
    test_cluster_run(&cluster, 500);
    uint64_t confirmed = send_scan(leader, request_for(1, "linearizable"));
    uint64_t redirected = send_scan(follower, request_for(1, "lease"));
    uint64_t stale = send_scan(follower, request_for(1, "stale_ok"));
    test_cluster_run(&cluster, 20);
    expect_page(leader, confirmed, 1, 1);
    cr_expect_eq(test_host_err(follower, redirected), NK_NOT_LEADER);
    expect_page(follower, stale, 1, 1);

    test_cluster_isolate(&cluster, 0, true);
    uint64_t by_default = send_scan(leader, request_for(1, ""));
    leader->fake.config.raft.lease_reads = true;
    uint64_t leased = send_scan(leader, request_for(1, "lease"));
    uint64_t unconfirmed = send_scan(leader, request_for(1, "linearizable"));
    test_cluster_run(&cluster, 900);
    expect_page(leader, leased, 1, 1);
    cr_expect_eq(test_host_err(leader, by_default), NK_NOT_LEADER);
    const Norikv__Internal__V1__ShardReply *reply = test_host_reply(leader, unconfirmed);
    cr_expect(reply == NULL || reply->err == NK_NOT_LEADER);
    test_cluster_close(&cluster);
}

Test(shardhost_scan, a_shard_that_another_host_leads_is_not_covered)
{
    static struct test_cluster cluster;
    test_cluster_open(&cluster);
    const struct host *host = cluster.hosts[0].role;
    const struct raft_configuration *members =
        raft_current_configuration(host->by_shard[TEST_HOST_SHARD]->raft);
    struct replica *other;
    cr_assert_eq(
        lifecycle_create_replica(cluster.hosts[1].role, TEST_HOST_SHARD + 1, 2, members, &other),
        NK_OK);
    replica_campaign(other);
    test_cluster_run(&cluster, 500);
    cr_assert(other->is_leader && host->by_shard[TEST_HOST_SHARD + 1] != NULL);
    uint64_t lease = send_scan(&cluster.hosts[0], request_for(2, "lease"));
    uint64_t stale = send_scan(&cluster.hosts[0], request_for(2, "stale_ok"));
    test_cluster_run(&cluster, 20);
    expect_page(&cluster.hosts[0], lease, 1, 0);
    expect_page(&cluster.hosts[0], stale, 2, 0);
    test_cluster_close(&cluster);
}
