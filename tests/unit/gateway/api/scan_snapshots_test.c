/* Tests the tokens and the routing of scans from a snapshot. The test acts as two shardhosts. */

#include "services/gateway/api/scans.h"

#include <criterion/criterion.h>

#include "proto/binary.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/request/scan_query.h"
#include "tests/unit/fake_env/fake_env.h"
#include "tests/unit/gateway/nodes.h"

#define INCARNATION 7
#define USER        ((nk_user_id)42)

/* LEADER leads the only shard. */
enum { LEADER, FOLLOWER, HOST_COUNT };
static const char *const addresses[HOST_COUNT] = {"fake://n1", "fake://n2"};

static struct fake_env fake;
static struct gateway_dispatcher *dispatcher;
static struct gateway_scans *scans;
static uint64_t frame_numbers[HOST_COUNT];

/* The current call, and its response once it has succeeded. */
static struct gateway_request request;
static struct nk_buf message;
static bool completed;
static const Norikv__V1__ScanResponse *page;

static void record_completion(void *, struct gateway_request *done)
{
    completed = true;
    page = done->err != NK_OK ? NULL
                              : (const void *)nk_unpack(&norikv__v1__scan_response__descriptor,
                                                        done->response, &fake.unpacked);
}

static void tick(void)
{
    gateway_scans_tick(scans, fake.now_us);
    (void)gateway_dispatcher_tick(dispatcher, fake.now_us);
}

/* Delivers a frame that holds `reply`, or a heartbeat if it is NULL. */
static void deliver(size_t host, Norikv__Internal__V1__ShardReply *reply)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = INCARNATION;
    frame.number = ++frame_numbers[host];
    frame.replies = &reply;
    frame.n_replies = reply != NULL;
    frame.led_shard = (uint32_t[]){0};
    frame.led_term = (uint64_t[]){3};
    frame.n_led_shard = frame.n_led_term = host == LEADER;
    struct nk_buf packed = {0};
    nk_pack(&frame.base, &packed);
    cr_assert(gateway_dispatcher_receive(dispatcher, fake_env_link(&fake, addresses[host]),
                                         nk_buf_bytes(&packed), fake.now_us));
    nk_buf_deinit(&packed);
    tick();
}

static void gossip(enum nk_member_state follower_state)
{
    struct nk_cluster *cluster = nodes_single(1);
    nodes_put(cluster, "n2", INCARNATION, follower_state, NULL);
    nodes_shard(cluster, 0, "n1", "n1,n2");
    gateway_dispatcher_update_cluster(dispatcher, cluster, fake.now_us);
    nk_cluster_free(&cluster);
    tick();
}

static void setup(void)
{
    fake_env_open(&fake);
    struct gateway_dispatcher_options dispatcher_options = {
        .env = &fake.env,
        .metrics = fake.context.metrics,
        .node_id = "n1",
        .timeouts = {NK_US_PER_SEC, 60 * NK_US_PER_SEC, 120 * NK_US_PER_SEC},
        .total_shards = 1,
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .budget = fake.context.budget,
    };
    gateway_dispatcher_open(&dispatcher_options, &dispatcher);
    struct gateway_scans_options options = {
        .dispatcher = dispatcher, .total_shards = 1, .completed = record_completion};
    gateway_scans_open(&options, &scans);
    gossip(NK_MEMBER_ALIVE);
    deliver(LEADER, NULL);
}

static void teardown(void)
{
    gateway_scans_cancel(&request);
    gateway_dispatcher_close(&dispatcher);
    gateway_scans_close(&scans);
    nk_buf_deinit(&message);
    fake_env_close(&fake);
}

TestSuite(gateway_scan_snapshots, .init = setup, .fini = teardown, .timeout = 60);

static void pack_scan(const char *prefix, struct nk_bytes token)
{
    Norikv__V1__KeyRange range = NORIKV__V1__KEY_RANGE__INIT;
    range.prefix = nk_binary_of(nk_bytes_of_string(prefix));
    Norikv__V1__ScanRequest scan = NORIKV__V1__SCAN_REQUEST__INIT;
    scan.range = &range;
    scan.page_token = nk_binary_of(token);
    scan.prefer_snapshot = true;
    nk_buf_clear(&message);
    nk_pack(&scan.base, &message);
}

static void start_scan(const char *prefix, struct nk_bytes token)
{
    pack_scan(prefix, token);
    request = (struct gateway_request){.op = GATEWAY_OP_SCAN,
                                       .caller.user = USER,
                                       .message = nk_buf_bytes(&message),
                                       .deadline_us = UINT64_MAX};
    completed = false;
    fake_env_clear_sent(&fake);
    gateway_scans_accept(scans, &request, fake.now_us);
    tick();
}

/* Returns the last request that `host` has received since the scan started, or NULL. */
static const Norikv__Internal__V1__ShardRequest *request_at(size_t host)
{
    const Norikv__Internal__V1__ShardRequest *found = NULL;
    for (size_t i = 0; i < fake.frame_count; i++) {
        const Norikv__Internal__V1__ShardRequests *batch =
            (const void *)fake_env_message(&fake, &fake.frames[i]);
        if (fake.frames[i].to == fake_env_link(&fake, addresses[host]) && batch->n_requests > 0) {
            found = batch->requests[0];
        }
    }
    return found;
}

static const Norikv__Internal__V1__ShardScanRequest *part_at(size_t host)
{
    cr_assert_not_null(request_at(host));
    return (const void *)nk_unpack(&norikv__internal__v1__shard_scan_request__descriptor,
                                   nk_bytes_of_binary(request_at(host)->request), &fake.unpacked);
}

/* Replies with an empty page. A first page that has a last key refers to a snapshot on "n2". */
static void reply_with_page(size_t host, const char *last_key, bool is_snapshot)
{
    Norikv__Internal__V1__ShardScanResponse response =
        NORIKV__INTERNAL__V1__SHARD_SCAN_RESPONSE__INIT;
    response.shards = (uint32_t[]){0};
    response.n_shards = 1;
    response.last_key = nk_binary_of(nk_bytes_of_string(last_key));
    response.is_snapshot = is_snapshot;
    if (is_snapshot && part_at(host)->prefer_snapshot && last_key[0] != '\0') {
        response.snapshot = nk_binary_of(nk_bytes_of_string("point"));
        response.snapshot_node = (char *)"n2";
    }
    struct nk_buf packed = {0};
    nk_pack(&response.base, &packed);
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    cr_assert_not_null(request_at(host));
    reply.id = request_at(host)->id;
    reply.response = nk_binary_of(nk_buf_bytes(&packed));
    deliver(host, &reply);
    nk_buf_deinit(&packed);
    cr_assert(completed);
}

static void reply_with_error(size_t host, enum nk_err err, const char *text)
{
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    cr_assert_not_null(request_at(host));
    reply.id = request_at(host)->id;
    reply.err = (uint32_t)err;
    reply.message = (char *)text;
    deliver(host, &reply);
}

/* Reads a first page, and requests the second one from a snapshot on FOLLOWER. */
static void start_second_page(void)
{
    start_scan("{t}", (struct nk_bytes){0});
    cr_assert(part_at(LEADER)->prefer_snapshot && part_at(LEADER)->user == USER);
    reply_with_page(LEADER, "{t}a", true);
    cr_assert(page->is_snapshot);
    start_scan("{t}", nk_bytes_of_binary(page->next_page_token));
}

static void expect_snapshot_lost(void)
{
    cr_assert(completed);
    cr_expect_eq(request.err, NK_OUT_OF_RANGE);
    cr_expect_eq(strncmp(request.text, "SNAPSHOT_LOST", 13), 0, "%s", request.text);
}

static void wait_for_backoff(void)
{
    fake_env_advance(&fake, 300);
    tick();
}

Test(gateway_scan_snapshots, later_pages_go_to_the_node_of_the_snapshot)
{
    deliver(FOLLOWER, NULL);
    start_second_page();
    reply_with_page(FOLLOWER, "{t}b", true);
    start_scan("{t}", nk_bytes_of_binary(page->next_page_token));
    const Norikv__Internal__V1__ShardScanRequest *part = part_at(FOLLOWER);
    cr_expect(nk_bytes_equal(nk_bytes_of_binary(part->snapshot), nk_bytes_of_string("point")));
    cr_expect(nk_bytes_equal(nk_bytes_of_binary(part->start), nk_bytes_of("{t}b", 5)));
    cr_expect(!part->prefer_snapshot && part->user == USER);
    reply_with_page(FOLLOWER, "", true);
    cr_expect(page->is_snapshot && page->next_page_token.len == 0);
}

Test(gateway_scan_snapshots, a_page_waits_for_an_unreachable_node_that_is_alive)
{
    start_second_page();
    wait_for_backoff();
    cr_expect_null(request_at(LEADER));
    deliver(FOLLOWER, NULL);
    reply_with_page(FOLLOWER, "", true);
    cr_expect(page->is_snapshot);
}

Test(gateway_scan_snapshots, the_leader_rejects_the_page_if_the_node_has_failed)
{
    start_second_page();
    gossip(NK_MEMBER_SUSPECT);
    reply_with_error(LEADER, NK_OUT_OF_RANGE, "SNAPSHOT_LOST: gone");
    expect_snapshot_lost();
}

Test(gateway_scan_snapshots, the_leader_rejects_the_page_if_the_replica_has_moved)
{
    deliver(FOLLOWER, NULL);
    start_second_page();
    reply_with_error(FOLLOWER, NK_NOT_LEADER, "");
    wait_for_backoff();
    reply_with_error(LEADER, NK_OUT_OF_RANGE, "SNAPSHOT_LOST: gone");
    expect_snapshot_lost();
}

Test(gateway_scan_snapshots, a_later_page_that_ignores_the_snapshot_is_not_returned)
{
    deliver(FOLLOWER, NULL);
    start_second_page();
    reply_with_page(FOLLOWER, "", false);
    cr_assert(completed);
    cr_expect_eq(request.err, NK_CORRUPT);
}

Test(gateway_scan_snapshots, a_scan_that_began_without_a_snapshot_continues_without_one)
{
    start_scan("{t}", (struct nk_bytes){0});
    reply_with_page(LEADER, "{t}a", false);
    cr_expect(!page->is_snapshot);
    start_scan("{t}", nk_bytes_of_binary(page->next_page_token));
    cr_expect(!part_at(LEADER)->prefer_snapshot && part_at(LEADER)->snapshot.len == 0);
    reply_with_page(LEADER, "", false);
    cr_expect(!page->is_snapshot);
}

Test(gateway_scan_snapshots, a_range_of_several_tags_has_no_snapshot)
{
    start_scan("{t", (struct nk_bytes){0});
    cr_expect(!part_at(LEADER)->prefer_snapshot);
    reply_with_page(LEADER, "", false);

    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    struct scan_query query;
    cr_assert_eq(scan_query_parse(nk_buf_bytes(&message), &query, &text), NK_OK);
    cr_assert(scan_query_set_snapshot(&query, nk_bytes_of_string("n1"), nk_bytes_of_string("x")));
    struct nk_buf forged = {0};
    scan_query_encode_token(&query, nk_bytes_of_string("{ta"), &forged);
    start_scan("{t", nk_buf_bytes(&forged));
    cr_expect(completed && request.err == NK_INVALID);
    nk_buf_deinit(&forged);
}
