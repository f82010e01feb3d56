/* Tests how a scan covers its shards. The test acts as the only shardhost. scan_snapshots_test.c
 * tests the routing of later pages. */

#include "services/gateway/api/scans.h"

#include <criterion/criterion.h>

#include "proto/frame.h"
#include "proto/norikv/internal/v1/scan.pb-c.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "tests/unit/fake_env/fake_env.h"
#include "tests/unit/gateway/nodes.h"

#define SHARDS      ((uint32_t)3)
#define INCARNATION 7

static struct fake_env fake;
static struct gateway_dispatcher *dispatcher;
static struct gateway_scans *scans;
static uint64_t frame_number;
static size_t completions;

static void count_completion(void *, struct gateway_request *request)
{
    cr_expect_eq(request->err, NK_OK, "%s", request->text);
    completions++;
}

/* Delivers a frame that holds `reply`, or a heartbeat if it is NULL, and then runs a tick. */
static void deliver(Norikv__Internal__V1__ShardReply *reply)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = INCARNATION;
    frame.number = ++frame_number;
    frame.replies = &reply;
    frame.n_replies = reply != NULL;
    struct nk_buf packed = {0};
    nk_pack(&frame.base, &packed);
    cr_assert(gateway_dispatcher_receive(dispatcher, fake_env_link(&fake, "fake://n1"),
                                         nk_buf_bytes(&packed), fake.now_us));
    nk_buf_deinit(&packed);
    gateway_scans_tick(scans, fake.now_us);
    (void)gateway_dispatcher_tick(dispatcher, fake.now_us);
}

static void setup(void)
{
    fake_env_open(&fake);
    struct gateway_dispatcher_options dispatcher_options = {
        .env = &fake.env,
        .metrics = fake.context.metrics,
        .node_id = "n1",
        .timeouts = {NK_US_PER_SEC, 60 * NK_US_PER_SEC, 120 * NK_US_PER_SEC},
        .total_shards = SHARDS,
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .budget = fake.context.budget,
    };
    gateway_dispatcher_open(&dispatcher_options, &dispatcher);
    struct gateway_scans_options options = {
        .dispatcher = dispatcher, .total_shards = SHARDS, .completed = count_completion};
    gateway_scans_open(&options, &scans);
    struct nk_cluster *cluster = nodes_single(SHARDS);
    gateway_dispatcher_update_cluster(dispatcher, cluster, fake.now_us);
    nk_cluster_free(&cluster);
    deliver(NULL);
}

static void teardown(void)
{
    gateway_dispatcher_close(&dispatcher);
    gateway_scans_close(&scans);
    fake_env_close(&fake);
}

TestSuite(gateway_scans, .init = setup, .fini = teardown, .timeout = 60);

/* Replies to the last part with an empty page that covers only its first shard. Returns the number
 * of shards that the part requested. */
static size_t cover_first_shard(void)
{
    const Norikv__Internal__V1__ShardRequests *batch =
        (const void *)fake_env_message(&fake, &fake.frames[fake.frame_count - 1]);
    cr_assert_eq(batch->n_requests, 1);
    ProtobufCBinaryData message = batch->requests[0]->request;
    const Norikv__Internal__V1__ShardScanRequest *part =
        (const void *)nk_unpack(&norikv__internal__v1__shard_scan_request__descriptor,
                                nk_bytes_of(message.data, message.len), &fake.unpacked);
    Norikv__Internal__V1__ShardScanResponse response =
        NORIKV__INTERNAL__V1__SHARD_SCAN_RESPONSE__INIT;
    response.shards = part->shards;
    response.n_shards = 1;
    struct nk_buf packed = {0};
    nk_pack(&response.base, &packed);
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = batch->requests[0]->id;
    reply.response = (ProtobufCBinaryData){packed.size, packed.data};
    deliver(&reply);
    nk_buf_deinit(&packed);
    return part->n_shards;
}

Test(gateway_scans, a_page_is_complete_only_when_every_shard_is_covered)
{
    /* The empty message scans all keys. */
    struct gateway_request request = {.op = GATEWAY_OP_SCAN, .deadline_us = UINT64_MAX};
    gateway_scans_accept(scans, &request, fake.now_us);
    deliver(NULL);
    for (size_t uncovered = SHARDS; uncovered > 0; uncovered--) {
        cr_assert_eq(completions, 0);
        cr_assert_eq(cover_first_shard(), uncovered);
    }
    cr_expect_eq(completions, 1);
}
