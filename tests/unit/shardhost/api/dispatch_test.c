/* Tests the handling of canceled, expired and invalid requests. */

#include <criterion/criterion.h>

#include "common/base/limits.h"
#include "proto/frame.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_dispatch, .timeout = 60);

/* A request that is canceled before it is proposed must have no effect. */
Test(shardhost_dispatch, drops_canceled_requests_from_every_queue)
{
    struct test_host node;
    test_host_open_leading(&node);

    /* After the restart, all requests wait for an election. */
    test_host_restart(&node);
    enum { COUNT = 100 };
    uint64_t canceled[COUNT];
    uint64_t remaining[COUNT];
    for (uint32_t i = 0; i < COUNT; i++) {
        node.shard = i % 16;
        canceled[i] = test_host_send_put(&node, "gone", "1");
        remaining[i] = test_host_send_get(&node, "first", "");
    }
    test_host_cancel(&node, canceled, COUNT);

    /* Canceling unknown requests is a no-op. */
    test_host_cancel(&node, canceled, COUNT);
    test_host_settle(&node);
    for (uint32_t i = 0; i < COUNT; i++) {
        cr_expect_null(test_host_reply(&node, canceled[i]));
        cr_expect_str_eq(test_host_value(&node, remaining[i]), "1");
    }
    /* Cancel a deferred write. */
    (void)test_host_send_put(&node, "a", "1");
    test_host_tick(&node);
    for (uint32_t i = 0; i < NK_GROUP_COMMIT_BYTES_MAX / NK_MIB; i++) {
        node.shard = i % 16;
        (void)test_host_send_put(&node, "large", test_host_large_value());
    }
    uint64_t deferred = test_host_send_put(&node, "gone", "1");
    test_host_cancel(&node, &deferred, 1);
    test_host_settle(&node);
    cr_expect_null(test_host_reply(&node, deferred));
    /* A proposed write cannot be canceled. */
    uint64_t proposed = test_host_send_put(&node, "proposed", "1");
    test_host_cancel(&node, &proposed, 1);
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, proposed), NK_OK);
    for (uint32_t i = 0; i < 16; i++) {
        node.shard = i;
        uint64_t get = test_host_send_get(&node, "gone", "");
        test_host_settle(&node);
        cr_expect_str_eq(test_host_value(&node, get), "", "shard %u", i);
    }
    test_host_close(&node);
}

Test(shardhost_dispatch, invalid_and_stale_requests_have_no_effect)
{
    struct test_host node;
    test_host_open(&node);
    cr_assert_eq(test_host_put_many(&node, 1), 1);
    shardhost_role_ops.receive(node.role, node.gateway, nk_bytes_of_string("garbage"));
    cr_expect_eq(fake_env_metric(&node.fake, "norikv_frames_dropped_total{reason=\"invalid\"}"), 1);
    uint64_t unknown =
        test_host_send(&node, (Norikv__Internal__V1__ShardOp)77, nk_bytes_of(NULL, 0));
    /* A request addressed to an earlier incarnation receives no response. */
    node.incarnation--;
    uint64_t stale = test_host_send_put(&node, "k0", "stale");
    node.incarnation++;
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, unknown), NK_INVALID);
    cr_expect_null(test_host_reply(&node, stale));
    uint64_t get = test_host_send_get(&node, "k0", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), test_host_long_value());
    test_host_close(&node);
}

/* Sends an attempt of an administrative call, and returns the nonce in its reply. */
static uint64_t send_attempt(struct test_host *node, uint32_t attempt, uint64_t nonce)
{
    Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
    request.id = node->id_next++;
    request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE;
    request.timeout_ms = 1000;
    request.token = 7;
    request.attempt = attempt;
    request.nonce = nonce;
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = node->incarnation;
    batch.requests = (Norikv__Internal__V1__ShardRequest *[]){&request};
    batch.n_requests = 1;
    fake_env_deliver(&shardhost_role_ops, node->role, node->gateway, NK_FRAME_SHARD_REQUESTS,
                     &batch.base);
    test_host_settle(node);
    uint64_t new_nonce = test_host_reply(node, request.id)->nonce;
    cr_expect_eq(test_host_err(node, request.id), new_nonce == 0 ? NK_OK : NK_UNAVAILABLE);
    return new_nonce;
}

Test(shardhost_dispatch, rejects_an_attempt_that_arrives_after_its_retry)
{
    struct test_host node;
    test_host_open_leading(&node);
    uint64_t nonce = send_attempt(&node, 0, 0);
    cr_assert_neq(nonce, 0);
    cr_expect_eq(send_attempt(&node, 2, nonce), 0);
    cr_expect_neq(send_attempt(&node, 1, nonce), 0);
    test_host_close(&node);
}

/* Expired requests are dropped without a response, because the gateway has already reported the
 * timeout. */
Test(shardhost_dispatch, drops_expired_requests)
{
    struct test_host node;
    test_host_open(&node);
    test_host_restart(&node);

    /* The put waits for an election. */
    uint64_t put = test_host_send_put(&node, "a", "1");
    fake_env_advance(&node.fake, 1000);
    test_host_settle(&node);
    cr_expect_null(test_host_reply(&node, put));
    uint64_t get = test_host_send_get(&node, "a", "");
    test_host_settle(&node);
    cr_expect_str_eq(test_host_value(&node, get), "");
    test_host_close(&node);
}

/* Returns the last frame sent to `gateway` since fake_env_clear_sent, or NULL. */
static const Norikv__Internal__V1__ShardReplies *frame_to(struct test_host *node, nk_peer gateway)
{
    const struct fake_env *fake = &node->fake;
    for (size_t i = fake->frame_count; i > 0; i--) {
        if (fake->frames[i - 1].to == gateway) {
            return (const Norikv__Internal__V1__ShardReplies *)fake_env_message(
                &node->fake, &fake->frames[i - 1]);
        }
    }
    return NULL;
}

Test(shardhost_dispatch, sends_leaders_and_heartbeats_to_a_new_gateway)
{
    struct test_host node;
    test_host_open(&node);
    uint64_t put = test_host_send_put(&node, "a", "1");
    test_host_settle(&node);
    cr_expect_eq(test_host_err(&node, put), NK_OK);
    nk_peer gateway = fake_env_inbound_peer(&node.fake);
    Norikv__Internal__V1__ShardRequests ping = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    fake_env_deliver(&shardhost_role_ops, node.role, gateway, NK_FRAME_SHARD_REQUESTS, &ping.base);
    test_host_tick(&node);
    const Norikv__Internal__V1__ShardReplies *frame = frame_to(&node, gateway);
    cr_assert_not_null(frame);
    cr_expect_eq(frame->number, 1);
    cr_expect_eq(frame->incarnation, node.incarnation);

    /* The count includes the system shard. */
    cr_assert_eq(frame->n_led_shard, 17);
    cr_assert_eq(frame->n_led_term, 17);
    cr_expect_eq(frame->led_shard[TEST_HOST_SHARD], TEST_HOST_SHARD);
    cr_expect_gt(frame->led_term[TEST_HOST_SHARD], 0);
    cr_expect_eq(frame->led_shard[16], 16);
    fake_env_clear_sent(&node.fake);
    test_host_tick(&node);
    cr_expect_null(frame_to(&node, gateway));

    fake_env_advance(&node.fake, node.fake.config.raft.heartbeat_ms);
    test_host_tick(&node);
    frame = frame_to(&node, gateway);
    cr_assert_not_null(frame);
    cr_expect_eq(frame->number, 2);

    /* Only leader changes are sent after the first frame. */
    cr_expect_eq(frame->n_led_shard, 0);

    const struct raft_event resign = {.type = RAFT_EVENT_RESIGN};
    cr_assert_eq(replica_step(((struct host *)node.role)->by_shard[5], &resign, NULL), NK_OK);
    test_host_tick(&node);
    frame = frame_to(&node, gateway);
    cr_expect_eq(frame->number, 3);
    cr_assert_eq(frame->n_led_shard, 1);
    cr_expect_eq(frame->led_shard[0], 5);
    cr_expect_eq(frame->led_term[0], 0);
    test_host_close(&node);
}

Test(shardhost_dispatch, failed_send_leaves_a_gap_in_frame_numbers)
{
    struct test_host node;
    test_host_open_leading(&node);
    uint64_t number = frame_to(&node, node.gateway)->number;
    fake_env_fail(&node.fake, FAKE_ENV_NET_SEND, 1, NK_BUSY);
    (void)test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    (void)test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    cr_expect_eq(frame_to(&node, node.gateway)->number, number + 2);

    /* Simulate a disconnected gateway. */
    fake_env_fail(&node.fake, FAKE_ENV_NET_SEND, 1, NK_UNAVAILABLE);
    (void)test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    (void)test_host_send_get(&node, "first", "");
    test_host_settle(&node);
    cr_expect_eq(frame_to(&node, node.gateway)->number, 1);

    /* The first frame lists all shards again, including the system shard. */
    cr_expect_eq(frame_to(&node, node.gateway)->n_led_shard, 17);
    test_host_close(&node);
}

/* Sends one of the three fragments of `packed` as batch `number`. */
static void send_fragment(struct test_host *node, const struct nk_buf *packed, size_t part,
                          uint64_t number)
{
    size_t part_bytes = packed->size / 3;
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = node->incarnation;
    batch.number = number;
    batch.fragment_offset = (uint32_t)(part * part_bytes);
    batch.more_fragments = part < 2;
    batch.fragment.data = packed->data + batch.fragment_offset;
    batch.fragment.len = batch.more_fragments ? part_bytes : packed->size - batch.fragment_offset;
    fake_env_deliver(&shardhost_role_ops, node->role, node->gateway, NK_FRAME_SHARD_REQUESTS,
                     &batch.base);
}

Test(shardhost_dispatch, fragmented_batch_is_executed_only_if_it_is_complete)
{
    static const struct {
        size_t parts[4];
        uint64_t numbers[4];
        bool executed;
    } cases[] = {
        {{0, 1, 2}, {1, 2, 3}, true},
        {{0, 2}, {1, 2}, false},
        {{1, 2}, {1, 2}, false},

        /* After a gap, the fragments may belong to another batch. */
        {{0, 1, 2}, {1, 5, 6}, false},

        /* The gateway abandons a batch if its queue is full. */
        {{0, 0, 1, 2}, {1, 2, 3, 4}, true},
    };
    struct test_host node;
    test_host_open_leading(&node);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
        request.id = node.id_next++;
        request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE;
        request.timeout_ms = 1000;
        Norikv__Internal__V1__ShardRequest *requests[] = {&request};
        Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
        batch.requests = requests;
        batch.n_requests = 1;
        struct nk_buf packed = {0};
        nk_pack(&batch.base, &packed);
        for (size_t j = 0; j < NK_COUNT_OF(cases[i].numbers) && cases[i].numbers[j] != 0; j++) {
            send_fragment(&node, &packed, cases[i].parts[j], cases[i].numbers[j]);
        }
        nk_buf_deinit(&packed);
        test_host_settle(&node);
        cr_expect_eq(test_host_reply(&node, request.id) != NULL, cases[i].executed, "case %zu", i);
    }
    test_host_close(&node);
}
