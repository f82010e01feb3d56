/* Tests the replies that wait for the send window of a remote gateway. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/transport/replies.h"

#include "tests/unit/shardhost/test_host.h"

TestSuite(shardhost_replies, .timeout = 20);

#define VALUE_BYTES ((size_t)(60 * NK_KIB))

Test(shardhost_replies, queued_reply_to_a_canceled_request_is_not_sent)
{
    static uint8_t value[VALUE_BYTES];
    struct test_host node;
    test_host_open_leading(&node);
    struct replies *replies = ((struct host *)node.role)->replies;
    nk_peer gateway = fake_env_inbound_peer(&node.fake);
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.accepts_fragments = true;
    replies_accept_batch(replies, gateway, &batch);
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.value = (ProtobufCBinaryData){sizeof value, value};
    for (uint64_t id = 1; id <= 3; id++) {
        replies_add(replies, (struct caller){.peer = gateway, .id = id, .is_client = true}, NK_OK,
                    NULL, &response.base);
    }
    fake_env_clear_sent(&node.fake);
    replies_cancel(replies, (struct caller){.peer = gateway, .id = 2, .is_client = true});
    batch.acknowledged = UINT64_MAX;
    for (size_t round = 0; round < 5; round++) {
        (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
        replies_accept_batch(replies, gateway, &batch);
    }
    size_t sent_bytes = 0;
    for (size_t i = 0; i < node.fake.frame_count; i++) {
        sent_bytes += node.fake.frames[i].bytes.size;
    }
    cr_expect_eq(sent_bytes / VALUE_BYTES, 2);
    test_host_close(&node);
}

static size_t count_frames(const struct test_host *node, nk_peer gateway)
{
    size_t count = 0;
    for (size_t i = 0; i < node->fake.frame_count; i++) {
        count += node->fake.frames[i].to == gateway;
    }
    return count;
}

Test(shardhost_replies, an_idle_gateway_receives_no_heartbeats_until_its_next_batch)
{
    struct test_host node;
    test_host_open_leading(&node);
    struct replies *replies = ((struct host *)node.role)->replies;
    nk_peer gateway = fake_env_inbound_peer(&node.fake);
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.idle = true;
    replies_accept_batch(replies, gateway, &batch);
    (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
    fake_env_clear_sent(&node.fake);
    node.fake.now_us += NK_US_PER_SEC;
    (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
    cr_expect_eq(count_frames(&node, gateway), 0);

    /* The response does not wait for the next heartbeat. */
    batch.idle = false;
    replies_accept_batch(replies, gateway, &batch);
    (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
    cr_expect_eq(count_frames(&node, gateway), 1);
    test_host_close(&node);
}

Test(shardhost_replies, heartbeats_are_sent_at_most_half_an_interval_early)
{
    struct test_host node;
    test_host_open_leading(&node);
    struct replies *replies = ((struct host *)node.role)->replies;
    const Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    replies_accept_batch(replies, fake_env_inbound_peer(&node.fake), &batch);
    uint64_t interval_us = node.fake.context.config->raft.heartbeat_ms * (uint64_t)NK_US_PER_MS;
    uint64_t now_us = node.fake.now_us + NK_US_PER_SEC;
    cr_expect_eq(replies_flush(replies, now_us, now_us + interval_us / 4), now_us + interval_us);
    now_us += interval_us;
    uint64_t wake_us = now_us + interval_us / 4 * 3;
    cr_expect_eq(replies_flush(replies, now_us, wake_us), wake_us);
    test_host_close(&node);
}

Test(shardhost_replies, a_full_backlog_withholds_new_reads_and_drops_nothing)
{
    static uint8_t value[VALUE_BYTES];
    struct test_host node;
    test_host_open_leading(&node);
    node.fake.config.memory.reply_bytes = 8 * VALUE_BYTES;
    struct host *host = node.role;
    nk_peer gateways[] = {fake_env_inbound_peer(&node.fake), fake_env_inbound_peer(&node.fake)};
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.accepts_fragments = true;
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.value = (ProtobufCBinaryData){sizeof value, value};

    /* The first gateway may use half of the memory, and the second one half of the rest. */
    static const uint64_t withheld[] = {10 - 4, 20 - 4 - 2};
    for (size_t i = 0; i < NK_COUNT_OF(gateways); i++) {
        replies_accept_batch(host->replies, gateways[i], &batch);
        for (uint64_t id = 1; id <= 10; id++) {
            struct caller caller = {.peer = gateways[i],
                                    .id = id,
                                    .is_client = true,
                                    .response_bytes_max = 2 * VALUE_BYTES};
            replies_add(host->replies, caller, NK_OK, NULL, &response.base);
        }
        cr_expect_eq(nk_counter_get(&host->metrics.withheld_replies), withheld[i]);
    }
    cr_expect_eq(nk_counter_get(&host->metrics.dropped_replies), 0);
    test_host_close(&node);
}

Test(shardhost_replies, an_urgent_reply_follows_the_message_that_is_partly_sent)
{
    static uint8_t value[NK_MIB];
    struct test_host node;
    test_host_open_leading(&node);
    struct replies *replies = ((struct host *)node.role)->replies;
    nk_peer gateway = fake_env_inbound_peer(&node.fake);
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.accepts_fragments = true;
    replies_accept_batch(replies, gateway, &batch);
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.value = (ProtobufCBinaryData){sizeof value, value};
    fake_env_clear_sent(&node.fake);
    for (uint64_t id = 1; id <= 3; id++) {
        struct caller caller = {.peer = gateway, .id = id, .is_urgent = id == 3};
        replies_add(replies, caller, NK_OK, NULL, &response.base);
        (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
    }
    batch.acknowledged = UINT64_MAX;
    for (size_t round = 0; round < 1000; round++) {
        replies_accept_batch(replies, gateway, &batch);
        (void)replies_flush(replies, node.fake.now_us, UINT64_MAX);
    }

    /* The concatenated fragments decode as one message with all replies. */
    struct nk_buf packed = {0};
    for (size_t i = 0; i < node.fake.frame_count; i++) {
        if (node.fake.frames[i].to == gateway) {
            const Norikv__Internal__V1__ShardReplies *frame =
                (const Norikv__Internal__V1__ShardReplies *)fake_env_message(&node.fake,
                                                                             &node.fake.frames[i]);
            nk_buf_append(&packed, nk_bytes_of(frame->fragment.data, frame->fragment.len));
        }
    }
    Norikv__Internal__V1__ShardReplies *all =
        norikv__internal__v1__shard_replies__unpack(NULL, packed.size, packed.data);
    cr_assert(all != NULL && all->n_replies == 3);
    cr_expect(all->replies[0]->id == 1 && all->replies[1]->id == 3);
    norikv__internal__v1__shard_replies__free_unpacked(all, NULL);
    nk_buf_deinit(&packed);
    test_host_close(&node);
}
