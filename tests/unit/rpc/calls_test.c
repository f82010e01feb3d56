/* Tests the retry policy and the on-demand connections of calls. The test acts as gossip and as the
 * callees. */

#include <criterion/criterion.h>

#include "common/base/alloc.h"
#include "common/bus/bus.h"
#include "common/rpc/calls.h"
#include "tests/unit/fake_env/fake_env.h"

#include "tests/unit/view/update_builder.h"

TestSuite(cluster_calls, .timeout = 10);

typedef Norikv__Internal__V1__ShardRequests shard_requests;

struct fixture {
    struct fake_env fake;
    struct nk_gossip_client *gossip_client;
    struct nk_calls *calls;
    struct nk_call call;
    size_t completions;
    enum nk_err err;
};

static void record_completion(struct nk_call *call, enum nk_err err, const char *, struct nk_bytes)
{
    struct fixture *fixture = NK_CONTAINER_OF(call, struct fixture, call);
    fixture->completions++;
    fixture->err = err;
}

static void advance(struct fixture *fixture, uint64_t span_ms)
{
    fake_env_advance(&fixture->fake, span_ms);
    (void)nk_calls_tick(fixture->calls);
}

/* Announces the shardhosts n2 and n3 and an admin process on n2, all with incarnation 1. The leader
 * of shard 0 is n2. */
static void announce_cluster(struct fixture *fixture)
{
    struct update_builder *builder = update_builder_new(50, 1, 100, true);
    static const char *const hosts[][2] = {{"n2", "fake://n2"}, {"n3", "fake://n3"}};
    for (size_t i = 0; i < NK_COUNT_OF(hosts); i++) {
        Norikv__Internal__V1__Member *host =
            update_builder_member(builder, hosts[i][0], "shardhost");
        host->bus_address = (char *)hosts[i][1];
        host->store = i + 1;
    }
    Norikv__Internal__V1__Member *admin = update_builder_member(builder, "n2", "admin");
    admin->bus_address = (char *)"fake://admin";
    (void)update_builder_shard(builder, 0, 1, "n2");
    struct nk_buf packed = {0};
    nk_pack(&builder->message.base, &packed);
    nk_peer gossip = fake_env_link(&fixture->fake, "ipc://run/gossip.bus");
    cr_assert(nk_gossip_client_receive(fixture->gossip_client, gossip, NK_FRAME_STATE_UPDATE,
                                       nk_buf_bytes(&packed)));
    nk_buf_deinit(&packed);
    nk_free(builder);
}

static void start_call(struct fixture *fixture, enum nk_callee callee)
{
    *fixture = (struct fixture){
        .call = {.callee = callee, .timeout_us = 10 * NK_US_PER_SEC, .done = record_completion}};
    fake_env_open(&fixture->fake);
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    struct nk_service_context *context = &fixture->fake.context;
    cr_assert_eq(nk_bus_open(context, "gateway", &context->bus, &reason), NK_OK);
    struct nk_cluster_member self = {
        .node_id = "n1", .role = "gateway", .incarnation = 1000, .state = NK_MEMBER_ALIVE};
    nk_gossip_client_open(context, &self, &fixture->gossip_client);
    (void)nk_gossip_client_tick(fixture->gossip_client);
    announce_cluster(fixture);
    nk_calls_open(context, fixture->gossip_client, &fixture->calls);
    nk_call_begin(fixture->calls, &fixture->call);
    advance(fixture, 0);
}

static void tear_down(struct fixture *fixture)
{
    nk_calls_close(&fixture->calls);
    nk_gossip_client_close(&fixture->gossip_client);
    nk_bus_close(&fixture->fake.context.bus);
    fake_env_close(&fixture->fake);
}

/* Returns the last batch sent and sets *out_peer, or returns NULL. Pings are considered only if
 * `relayed_ping` is set. */
static const shard_requests *last_batch(struct fixture *fixture, bool relayed_ping,
                                        nk_peer *out_peer)
{
    for (size_t i = fixture->fake.frame_count; i-- > 0;) {
        const struct fake_env_frame *frame = &fixture->fake.frames[i];
        const shard_requests *batch = (const void *)fake_env_message(&fixture->fake, frame);
        if (frame->type == NK_FRAME_SHARD_REQUESTS &&
            (relayed_ping ? batch->destination_node[0] != '\0' : batch->n_requests > 0)) {
            *out_peer = frame->to;
            return batch;
        }
    }
    return NULL;
}

static const char *last_callee(struct fixture *fixture)
{
    nk_peer peer;
    return last_batch(fixture, false, &peer) != NULL ? fake_env_address(&fixture->fake, peer) : "";
}

/* Delivers a frame, which contains `reply` unless that is NULL. */
static void deliver_frame(struct fixture *fixture, nk_peer from, uint64_t number,
                          Norikv__Internal__V1__ShardReply *reply)
{
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = 1;
    frame.number = number;
    frame.replies = &reply;
    frame.n_replies = reply != NULL;
    struct nk_buf packed = {0};
    nk_pack(&frame.base, &packed);
    cr_assert(nk_calls_receive(fixture->calls, from, nk_buf_bytes(&packed)));
    nk_buf_deinit(&packed);
    advance(fixture, 0);
}

static void deliver_heartbeat(struct fixture *fixture, const char *address, uint64_t number)
{
    deliver_frame(fixture, fake_env_link(&fixture->fake, address), number, NULL);
}

static void reply_to_last(struct fixture *fixture, uint64_t number, enum nk_err err,
                          const char *leader)
{
    nk_peer peer = 0;
    const shard_requests *batch = last_batch(fixture, false, &peer);
    cr_assert_not_null(batch);
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = batch->requests[0]->id;
    reply.err = (uint32_t)err;
    reply.leader_node = (char *)leader;
    deliver_frame(fixture, peer, number, &reply);
}

static void expect_completion(const struct fixture *fixture, enum nk_err err)
{
    cr_expect_eq(fixture->completions, 1);
    cr_expect_eq(fixture->err, err);
}

Test(cluster_calls, follows_a_leader_hint_and_closes_idle_connections)
{
    struct fixture fixture;
    start_call(&fixture, NK_CALLEE_LEADER);
    cr_expect_str_eq(last_callee(&fixture), "");
    deliver_heartbeat(&fixture, "fake://n2", 1);
    cr_expect_str_eq(last_callee(&fixture), "fake://n2");
    reply_to_last(&fixture, 2, NK_NOT_LEADER, "n3");
    advance(&fixture, 5);
    deliver_heartbeat(&fixture, "fake://n3", 1);
    cr_expect_str_eq(last_callee(&fixture), "fake://n3");
    reply_to_last(&fixture, 2, NK_OK, "");
    expect_completion(&fixture, NK_OK);

    /* Only the link to gossip remains. */
    fake_env_advance(&fixture.fake, 5000);
    cr_expect_eq(nk_calls_tick(fixture.calls), UINT64_MAX);
    cr_expect_eq(fake_env_link_count(&fixture.fake), 1);
    tear_down(&fixture);
}

Test(cluster_calls, retries_after_a_lost_frame)
{
    struct fixture fixture;
    start_call(&fixture, NK_CALLEE_LEADER);
    deliver_heartbeat(&fixture, "fake://n2", 1);
    fake_env_clear_sent(&fixture.fake);
    deliver_heartbeat(&fixture, "fake://n2", 3);
    deliver_heartbeat(&fixture, "fake://n2", 1);
    advance(&fixture, 5);
    reply_to_last(&fixture, 2, NK_OK, "");
    expect_completion(&fixture, NK_OK);
    tear_down(&fixture);
}

Test(cluster_calls, repeats_an_attempt_with_the_nonce_of_the_callee)
{
    struct fixture fixture;
    start_call(&fixture, NK_CALLEE_ACTIVE_ADMIN);
    nk_call_cancel(&fixture.call);
    fixture.call.token = 7;
    nk_call_begin(fixture.calls, &fixture.call);
    deliver_heartbeat(&fixture, "fake://admin", 0);
    nk_peer peer = 0;
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = last_batch(&fixture, false, &peer)->requests[0]->id;
    reply.nonce = 42;
    deliver_frame(&fixture, peer, 0, &reply);
    const Norikv__Internal__V1__ShardRequest *repeated =
        last_batch(&fixture, false, &peer)->requests[0];
    cr_expect_eq(repeated->nonce, 42);
    cr_expect_eq(repeated->attempt, 1);
    cr_expect_eq(fixture.completions, 0);
    reply_to_last(&fixture, 0, NK_OK, "");
    expect_completion(&fixture, NK_OK);
    tear_down(&fixture);
}

Test(cluster_calls, times_out_if_no_callee_responds)
{
    struct fixture fixture;
    start_call(&fixture, NK_CALLEE_LEADER);
    for (size_t i = 0; i < 99; i++) {
        advance(&fixture, 100);
    }
    cr_expect_eq(fixture.completions, 0);
    advance(&fixture, 100);
    expect_completion(&fixture, NK_UNAVAILABLE);
    tear_down(&fixture);
}

Test(cluster_calls, reaches_an_admin_process_through_a_relay)
{
    struct fixture fixture;
    start_call(&fixture, NK_CALLEE_ACTIVE_ADMIN);
    for (size_t i = 0; i < 5; i++) {
        advance(&fixture, 100);
    }
    deliver_heartbeat(&fixture, "fake://n3", 1);
    advance(&fixture, 100);
    nk_peer relayed = 0;
    const shard_requests *ping = last_batch(&fixture, true, &relayed);
    cr_assert_not_null(ping);
    cr_expect_str_eq(ping->destination_node, "n2");
    cr_expect_str_eq(ping->destination_role, "admin");
    deliver_frame(&fixture, relayed, 0, NULL);
    advance(&fixture, 160);
    cr_expect_str_eq(last_callee(&fixture), "fake://n3");
    reply_to_last(&fixture, 0, NK_OK, "");
    expect_completion(&fixture, NK_OK);
    tear_down(&fixture);
}
