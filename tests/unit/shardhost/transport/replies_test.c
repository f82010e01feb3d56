/* Tests the replies that wait for the send window of a gateway. */

#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/shardhost/host/host.h"
#include "services/shardhost/shutdown.h"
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
        struct caller caller = {.peer = gateway, .id = id, .tenant = NK_SEND_TENANT_NATIVE};
        replies_add(replies, caller, NK_OK, NULL, &response.base);
    }
    fake_env_clear_sent(&node.fake);
    replies_cancel(replies, (struct caller){.peer = gateway, .id = 2});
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

    /* The first gateway may use half of the memory, and the second one half of the rest. The
     * send window of each gateway admits one more response. */
    static const uint64_t withheld[] = {10 - 1 - 4, 20 - 2 - 4 - 2};
    for (size_t i = 0; i < NK_COUNT_OF(gateways); i++) {
        replies_accept_batch(host->replies, gateways[i], &batch);
        for (uint64_t id = 1; id <= 10; id++) {
            struct caller caller = {.peer = gateways[i],
                                    .id = id,
                                    .tenant = NK_SEND_TENANT_NATIVE,
                                    .response_bytes_max = 2 * VALUE_BYTES};
            replies_add(host->replies, caller, NK_OK, NULL, &response.base);
        }
        cr_expect_eq(nk_counter_get(&host->metrics.withheld_replies), withheld[i]);
    }
    cr_expect_eq(nk_counter_get(&host->metrics.dropped_replies), 0);
    test_host_close(&node);
}

/* A gateway, and the replies that it has received. */
struct remote {
    struct test_host node;
    struct replies *replies;
    nk_peer peer;
    bool uses_unix_socket;
    uint64_t last_id;

    /* The position of each ID among the responses, from 1, and its error. */
    size_t positions[512];
    enum nk_err errors[512];
    size_t response_count;
};

static void acknowledge_frames(struct remote *remote)
{
    Norikv__Internal__V1__ShardRequests batch = NORIKV__INTERNAL__V1__SHARD_REQUESTS__INIT;
    batch.accepts_fragments = !remote->uses_unix_socket;
    batch.acknowledged = UINT64_MAX;
    replies_accept_batch(remote->replies, remote->peer, &batch);
}

static void open_remote(struct remote *remote, bool uses_unix_socket)
{
    *remote = (struct remote){.uses_unix_socket = uses_unix_socket};
    test_host_open_leading(&remote->node);
    remote->replies = ((struct host *)remote->node.role)->replies;
    remote->peer = fake_env_inbound_peer(&remote->node.fake);
    acknowledge_frames(remote);
    fake_env_clear_sent(&remote->node.fake);
}

/* Adds `count` responses of `bytes`, and returns the ID of the last one. */
static uint64_t add_responses(struct remote *remote, uint64_t tenant, size_t count, size_t bytes,
                              bool is_read)
{
    static uint8_t value[NK_MIB];
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.value = (ProtobufCBinaryData){bytes, value};
    for (size_t i = 0; i < count; i++) {
        struct caller caller = {.peer = remote->peer,
                                .id = ++remote->last_id,
                                .response_bytes_max = is_read ? 2 * NK_MIB : 0,
                                .tenant = tenant};
        replies_add(remote->replies, caller, NK_OK, NULL, &response.base);
    }
    (void)replies_flush(remote->replies, remote->node.fake.now_us, UINT64_MAX);
    return remote->last_id;
}

static void record_replies(struct remote *remote, const Norikv__Internal__V1__ShardReplies *message)
{
    for (size_t i = 0; i < message->n_replies; i++) {
        const Norikv__Internal__V1__ShardReply *reply = message->replies[i];
        remote->errors[reply->id] = (enum nk_err)reply->err;
        remote->positions[reply->id] = reply->err == NK_OK ? ++remote->response_count : 0;
    }
}

/* Receives all replies, and closes the host. */
static void drain_remote(struct remote *remote)
{
    struct fake_env *fake = &remote->node.fake;
    struct nk_buf packed = {0};
    while (fake->frame_count > 0) {
        for (size_t i = 0; i < fake->frame_count; i++) {
            if (fake->frames[i].to != remote->peer) {
                continue;
            }
            const Norikv__Internal__V1__ShardReplies *frame =
                (const void *)fake_env_message(fake, &fake->frames[i]);
            record_replies(remote, frame);
            nk_buf_append(&packed, nk_bytes_of(frame->fragment.data, frame->fragment.len));
            if (frame->fragment.len > 0 && !frame->more_fragments) {
                Norikv__Internal__V1__ShardReplies *whole =
                    norikv__internal__v1__shard_replies__unpack(NULL, packed.size, packed.data);
                record_replies(remote, whole);
                norikv__internal__v1__shard_replies__free_unpacked(whole, NULL);
                nk_buf_deinit(&packed);
            }
        }
        fake_env_clear_sent(fake);
        acknowledge_frames(remote);
        (void)replies_flush(remote->replies, fake->now_us, UINT64_MAX);
    }
    test_host_close(&remote->node);
}

Test(shardhost_replies, tenants_share_the_send_window)
{
    static const struct {
        size_t busy_bytes;
        size_t quiet_bytes;
        size_t position_max;
    } cases[] = {{300000, 8000, 1}, {300000, 300000, 2}, {8000, 8000, 5}, {3000, 3000, 30}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct remote remote;
        open_remote(&remote, false);
        (void)add_responses(&remote, 2, 60, cases[i].busy_bytes, true);
        uint64_t quiet = add_responses(&remote, 3, 1, cases[i].quiet_bytes, true);
        drain_remote(&remote);
        cr_expect_eq(remote.response_count, 61);
        cr_expect_leq(remote.positions[quiet], cases[i].position_max, "case %zu", i);
    }
}

Test(shardhost_replies, tenants_share_a_unix_socket_without_a_limit_on_the_backlog)
{
    struct remote remote;
    open_remote(&remote, true);
    remote.node.fake.config.memory.reply_bytes = NK_MIB;
    (void)add_responses(&remote, 2, 60, 500000, true);
    uint64_t small = add_responses(&remote, 3, 1, 8000, true);
    uint64_t large = add_responses(&remote, 4, 1, 500000, true);
    drain_remote(&remote);
    cr_expect_eq(remote.response_count, 62);
    cr_expect_leq(remote.positions[small], 5);
    cr_expect_leq(remote.positions[large], 7);
}

Test(shardhost_replies, a_shutdown_sends_the_backlog_of_a_local_gateway)
{
    struct remote remote;
    open_remote(&remote, true);
    (void)add_responses(&remote, 2, 60, 100000, false);
    struct fake_env *fake = &remote.node.fake;
    shutdown_start((struct host *)remote.node.role);
    (void)replies_flush(remote.replies, fake->now_us, UINT64_MAX);
    for (size_t i = 0; i < fake->frame_count; i++) {
        if (fake->frames[i].to == remote.peer) {
            record_replies(&remote, (const void *)fake_env_message(fake, &fake->frames[i]));
        }
    }
    cr_expect_eq(remote.response_count, 60);
    test_host_close(&remote.node);
}

Test(shardhost_replies, a_full_backlog_rejects_only_the_tenant_that_holds_the_most)
{
    for (size_t is_read = 0; is_read <= 1; is_read++) {
        struct remote remote;
        open_remote(&remote, false);
        remote.node.fake.config.memory.reply_bytes = 4 * NK_MIB;
        uint64_t busy = add_responses(&remote, 2, 100, 100000, is_read);
        uint64_t quiet = add_responses(&remote, 3, 5, 100000, true);
        struct host *host = remote.node.role;
        cr_expect_leq(nk_gauge_get(&host->metrics.reply_bytes),
                      (int64_t)(is_read ? 2 * NK_MIB + 100000 : 5 * NK_MIB));
        drain_remote(&remote);
        cr_expect_eq(remote.errors[busy], is_read ? NK_BUSY : NK_TIMEOUT);
        for (uint64_t id = busy + 1; id <= quiet; id++) {
            cr_expect_gt(remote.positions[id], 0);
        }
    }
}
