/* Tests the handling of canceled, expired and invalid requests. */

#include <criterion/criterion.h>

#include "common/base/limits.h"
#include "proto/frame.h"
#include "services/shardhost/replica/replica.h"
#include "services/shardhost/shardhost.h"

#include "tests/unit/shardhost/hosting.h"

TestSuite(shardhost_requests, .timeout = 60);

/* A request that is canceled before it is proposed must have no effect. */
Test(shardhost_requests, drops_canceled_requests_from_every_queue)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);

    /* After the restart, all requests wait for an election. */
    hosting_restart(&hosting);
    enum { COUNT = 100 };
    uint64_t gone[COUNT];
    uint64_t stay[COUNT];
    for (uint32_t i = 0; i < COUNT; i++) {
        hosting.shard = i % 16;
        gone[i] = hosting_send_put(&hosting, "gone", "1");
        stay[i] = hosting_send_get(&hosting, "first", "");
    }
    hosting_cancel(&hosting, gone, COUNT);

    /* Canceling unknown requests is a no-op. */
    hosting_cancel(&hosting, gone, COUNT);
    hosting_settle(&hosting);
    for (uint32_t i = 0; i < COUNT; i++) {
        cr_expect_null(hosting_reply(&hosting, gone[i]));
        cr_expect_str_eq(hosting_value(&hosting, stay[i]), "1");
    }
    /* Cancel a deferred write. */
    (void)hosting_send_put(&hosting, "a", "1");
    hosting_tick(&hosting);
    for (uint32_t i = 0; i < NK_GROUP_COMMIT_BYTES_MAX / NK_MIB; i++) {
        hosting.shard = i % 16;
        (void)hosting_send_put(&hosting, "large", hosting_large_value());
    }
    uint64_t deferred = hosting_send_put(&hosting, "gone", "1");
    hosting_cancel(&hosting, &deferred, 1);
    hosting_settle(&hosting);
    cr_expect_null(hosting_reply(&hosting, deferred));
    /* A proposed write cannot be canceled. */
    uint64_t proposed = hosting_send_put(&hosting, "proposed", "1");
    hosting_cancel(&hosting, &proposed, 1);
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, proposed), NK_OK);
    for (uint32_t i = 0; i < 16; i++) {
        hosting.shard = i;
        uint64_t get = hosting_send_get(&hosting, "gone", "");
        hosting_settle(&hosting);
        cr_expect_str_eq(hosting_value(&hosting, get), "", "shard %u", i);
    }
    hosting_close(&hosting);
}

Test(shardhost_requests, invalid_and_stale_requests_have_no_effect)
{
    struct hosting hosting;
    hosting_open(&hosting);
    cr_assert_eq(hosting_put_many(&hosting, 1), 1);
    shardhost_role_ops.receive(hosting.role, hosting.gateway, nk_bytes_of_string("garbage"));
    cr_expect_eq(fake_env_metric(&hosting.fake, "shardhost_dropped_frames_total"), 1);
    uint64_t unknown =
        hosting_send(&hosting, (Norikv__Internal__V1__ShardOp)77, nk_bytes_of(NULL, 0));
    /* A request addressed to an earlier incarnation receives no response. */
    hosting.incarnation--;
    uint64_t former = hosting_send_put(&hosting, "k0", "stale");
    hosting.incarnation++;
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, unknown), NK_INVALID);
    cr_expect_null(hosting_reply(&hosting, former));
    uint64_t get = hosting_send_get(&hosting, "k0", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), hosting_long_value());
    hosting_close(&hosting);
}

/* Expired requests are dropped without a response, because the gateway has already reported the
 * timeout. */
Test(shardhost_requests, drops_expired_requests)
{
    struct hosting hosting;
    hosting_open(&hosting);
    hosting_restart(&hosting);

    /* The put waits for an election. */
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    fake_env_advance(&hosting.fake, 1000);
    hosting_settle(&hosting);
    cr_expect_null(hosting_reply(&hosting, put));
    uint64_t get = hosting_send_get(&hosting, "a", "");
    hosting_settle(&hosting);
    cr_expect_str_eq(hosting_value(&hosting, get), "");
    hosting_close(&hosting);
}

/* Returns the last frame sent to `gateway` since fake_env_clear_sent, or NULL. */
static const Norikv__Internal__V1__ShardReplies *frame_to(struct hosting *hosting, nk_peer gateway)
{
    const struct fake_env *fake = &hosting->fake;
    for (size_t i = fake->frame_count; i > 0; i--) {
        if (fake->frames[i - 1].to == gateway) {
            return (const Norikv__Internal__V1__ShardReplies *)fake_env_message(
                &hosting->fake, &fake->frames[i - 1]);
        }
    }
    return NULL;
}

Test(shardhost_requests, sends_leaders_and_heartbeats_to_a_new_gateway)
{
    struct hosting hosting;
    hosting_open(&hosting);
    uint64_t put = hosting_send_put(&hosting, "a", "1");
    hosting_settle(&hosting);
    cr_expect_eq(hosting_err(&hosting, put), NK_OK);
    nk_peer gateway = fake_env_inbound_peer(&hosting.fake);
    Norikv__Internal__V1__ShardRequests greeting = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    fake_env_deliver(&shardhost_role_ops, hosting.role, gateway, NK_FRAME_SHARD_REQUESTS,
                     &greeting.base);
    hosting_tick(&hosting);
    const Norikv__Internal__V1__ShardReplies *frame = frame_to(&hosting, gateway);
    cr_assert_not_null(frame);
    cr_expect_eq(frame->number, 1);
    cr_expect_eq(frame->incarnation, hosting.incarnation);

    /* The count includes the system shard. */
    cr_assert_eq(frame->n_led_shard, 17);
    cr_assert_eq(frame->n_led_term, 17);
    cr_expect_eq(frame->led_shard[HOSTING_SHARD], HOSTING_SHARD);
    cr_expect_gt(frame->led_term[HOSTING_SHARD], 0);
    cr_expect_eq(frame->led_shard[16], 16);
    fake_env_clear_sent(&hosting.fake);
    hosting_tick(&hosting);
    cr_expect_null(frame_to(&hosting, gateway));

    fake_env_advance(&hosting.fake, hosting.fake.config.raft.heartbeat_ms);
    hosting_tick(&hosting);
    frame = frame_to(&hosting, gateway);
    cr_assert_not_null(frame);
    cr_expect_eq(frame->number, 2);

    /* Only leader changes are sent after the first frame. */
    cr_expect_eq(frame->n_led_shard, 0);

    const struct raft_event resign = {.type = RAFT_EVENT_RESIGN};
    cr_assert_eq(replica_step(((struct host *)hosting.role)->by_id[5], &resign, NULL), NK_OK);
    hosting_tick(&hosting);
    frame = frame_to(&hosting, gateway);
    cr_expect_eq(frame->number, 3);
    cr_assert_eq(frame->n_led_shard, 1);
    cr_expect_eq(frame->led_shard[0], 5);
    cr_expect_eq(frame->led_term[0], 0);
    hosting_close(&hosting);
}

Test(shardhost_requests, failed_send_leaves_a_gap_in_frame_numbers)
{
    struct hosting hosting;
    hosting_open_leading(&hosting);
    uint64_t number = frame_to(&hosting, hosting.gateway)->number;
    fake_env_fail(&hosting.fake, FAKE_ENV_NET_SEND, 1, NK_BUSY);
    (void)hosting_send_get(&hosting, "first", "");
    hosting_settle(&hosting);
    (void)hosting_send_get(&hosting, "first", "");
    hosting_settle(&hosting);
    cr_expect_eq(frame_to(&hosting, hosting.gateway)->number, number + 2);

    /* Simulate a disconnected gateway. */
    fake_env_fail(&hosting.fake, FAKE_ENV_NET_SEND, 1, NK_UNAVAILABLE);
    (void)hosting_send_get(&hosting, "first", "");
    hosting_settle(&hosting);
    (void)hosting_send_get(&hosting, "first", "");
    hosting_settle(&hosting);
    cr_expect_eq(frame_to(&hosting, hosting.gateway)->number, 1);

    /* The first frame lists all shards again, including the system shard. */
    cr_expect_eq(frame_to(&hosting, hosting.gateway)->n_led_shard, 17);
    hosting_close(&hosting);
}

/* Sends one of the three fragments of `packed` as batch `number`. */
static void send_fragment(struct hosting *hosting, const struct nk_buf *packed, size_t part,
                          uint64_t number)
{
    size_t part_bytes = packed->size / 3;
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.incarnation = hosting->incarnation;
    batch.number = number;
    batch.fragment_offset = (uint32_t)(part * part_bytes);
    batch.more_fragments = part < 2;
    batch.fragment.data = packed->data + batch.fragment_offset;
    batch.fragment.len = batch.more_fragments ? part_bytes : packed->size - batch.fragment_offset;
    fake_env_deliver(&shardhost_role_ops, hosting->role, hosting->gateway, NK_FRAME_SHARD_REQUESTS,
                     &batch.base);
}

Test(shardhost_requests, a_fragmented_batch_is_executed_only_if_it_is_complete)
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
    struct hosting hosting;
    hosting_open_leading(&hosting);
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        Norikv__Internal__V1__ShardRequest request = NORIKV__INTERNAL__V1__SHARD_REQUEST__INIT;
        request.id = hosting.id_next++;
        request.op = NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE;
        request.timeout_ms = 1000;
        Norikv__Internal__V1__ShardRequest *requests[] = {&request};
        Norikv__Internal__V1__ShardRequests whole = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
        whole.requests = requests;
        whole.n_requests = 1;
        struct nk_buf packed = {0};
        nk_pack(&whole.base, &packed);
        for (size_t j = 0; j < NK_COUNT_OF(cases[i].numbers) && cases[i].numbers[j] != 0; j++) {
            send_fragment(&hosting, &packed, cases[i].parts[j], cases[i].numbers[j]);
        }
        nk_buf_deinit(&packed);
        hosting_settle(&hosting);
        cr_expect_eq(hosting_reply(&hosting, request.id) != NULL, cases[i].executed, "case %zu", i);
    }
    hosting_close(&hosting);
}
