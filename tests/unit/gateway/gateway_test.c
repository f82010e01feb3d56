/* Tests the gateway role: frontend queues, membership, the shard 0 probe and shutdown. */

#include <criterion/criterion.h>

#include "common/rpc/rpc_link.h"
#include "common/secret/secret.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/gateway.h"
#include "tests/unit/fake_env/fake_env.h"
#include "tests/unit/gateway/connection.h"

TestSuite(gateway_role, .timeout = 20);

static const struct nk_role_ops *const ops = &gateway_role_ops;

typedef Norikv__Internal__V1__ShardRequests batch_message;

struct fixture {
    struct fake_env fake;
    void *role;

    /* The incarnation of the shardhost and the number of its last frame. */
    uint64_t incarnation;
    uint64_t number;

    /* Whether a second node also runs a gateway. */
    bool has_other_gateway;
};

struct test_request {
    struct gateway_request request;
    size_t done;
};

struct subscriber {
    struct gateway_watch watch;
    size_t changed;
    size_t closed;
    enum nk_err err;
};

static void done(struct gateway_request *request)
{
    NK_CONTAINER_OF(request, struct test_request, request)->done++;
}

static void changed(struct gateway_watch *watch, struct nk_bytes)
{
    NK_CONTAINER_OF(watch, struct subscriber, watch)->changed++;
}

static void closed(struct gateway_watch *watch, enum nk_err err)
{
    struct subscriber *subscriber = NK_CONTAINER_OF(watch, struct subscriber, watch);
    subscriber->closed++;
    subscriber->err = err;
}

static struct test_request get_request(void)
{
    return (struct test_request){.request = {.op = GATEWAY_OP_GET,
                                             .message = nk_bytes_of_string("\x0a\x01k"),
                                             .deadline_us = UINT64_MAX,
                                             .done = done}};
}

static char *text(const char *constant)
{
    return (char *)(uintptr_t)constant;
}

static void tick(struct fixture *fixture)
{
    (void)ops->tick(fixture->role);
}

static void start_gateway(struct fixture *fixture)
{
    char memory[128];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    cr_assert_eq(ops->init(&fixture->fake.context, &fixture->role, &reason), NK_OK);
    tick(fixture);
}

static void open_gateway(struct fixture *fixture)
{
    *fixture = (struct fixture){0};
    fake_env_open(&fixture->fake);
    start_gateway(fixture);
}

#define ROOT_TOKEN "0123456789abcdef0123456789abcdef"

/* Starts a gateway that has a cluster secret and therefore needs the user list. */
static void open_secured_gateway(struct fixture *fixture)
{
    static const struct nk_secret secret = {.count = 1};
    *fixture = (struct fixture){0};
    fake_env_open(&fixture->fake);
    fixture->fake.context.secret = &secret;
    fixture->fake.context.admin_token = ROOT_TOKEN;
    start_gateway(fixture);
}

static void close_gateway(struct fixture *fixture)
{
    ops->deinit(&fixture->role);
    cr_expect_null(fixture->role);
    fake_env_close(&fixture->fake);
}

static void deliver_replies(struct fixture *fixture, Norikv__Internal__V1__ShardReplies *message)
{
    message->incarnation = fixture->incarnation;
    message->number = ++fixture->number;
    fake_env_deliver(ops, fixture->role, fake_env_link(&fixture->fake, "fake://n1"),
                     NK_FRAME_SHARD_REPLIES, &message->base);
    tick(fixture);
}

/* Delivers the first frame from a new incarnation of the shardhost. */
static void answer_ping(struct fixture *fixture, uint64_t incarnation)
{
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    fixture->incarnation = incarnation;
    fixture->number = 0;
    deliver_replies(fixture, &message);
}

/* Delivers a gossip snapshot that lists one shardhost and shard 0. */
static void deliver_snapshot(struct fixture *fixture, uint64_t incarnation, uint32_t total_shards)
{
    nk_peer gossip = fake_env_link(&fixture->fake, "ipc://run/gossip.bus");
    cr_assert_neq(gossip, 0);
    Norikv__Internal__V1__Registered registered = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    registered.incarnation = fixture->fake.context.incarnation;
    registered.lease_ms = 3000;
    registered.publisher = 50;
    registered.sequence = incarnation;
    registered.publish_address = text("fake://state");
    fake_env_deliver(ops, fixture->role, gossip, NK_FRAME_REGISTERED, &registered.base);
    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = text("n1");
    member.role = text("shardhost");
    member.incarnation = incarnation;
    member.bus_address = text("fake://n1");
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.total_shards = total_shards;
    uint8_t cluster_id[16] = {1};
    member.cluster_id = (ProtobufCBinaryData){sizeof cluster_id, cluster_id};
    Norikv__Internal__V1__Member other = NORIKV__INTERNAL__V1__MEMBER__INIT;
    other.node_id = text("n2");
    other.role = text("gateway");
    other.incarnation = 1;
    other.rpc_address = text("g2:7447");
    other.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    Norikv__Internal__V1__Member publisher = fake_env_gossip_member(50, cluster_id);
    Norikv__Internal__V1__Member *members[] = {&publisher, &member, &other};
    Norikv__Internal__V1__ShardState shard = NORIKV__INTERNAL__V1__SHARD_STATE__INIT;
    shard.term = 3;
    shard.leader_node = text("n1");
    char *replicas[] = {text("n1")};
    shard.replica_nodes = replicas;
    shard.n_replica_nodes = 1;
    Norikv__Internal__V1__ShardState *shards[] = {&shard};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = 50;
    update.sequence = incarnation;
    update.epoch = 100 + incarnation;
    update.snapshot = true;
    update.members = members;
    update.n_members = fixture->has_other_gateway ? 3 : 2;
    update.shards = shards;
    update.n_shards = 1;
    fake_env_deliver(ops, fixture->role, gossip, NK_FRAME_STATE_UPDATE, &update.base);
    tick(fixture);
}

/* Announces the shardhost through gossip and connects to it. */
static void connect_shardhost(struct fixture *fixture, uint64_t incarnation)
{
    deliver_snapshot(fixture, incarnation, 16);
    answer_ping(fixture, incarnation);
}

/* Replies with NK_OK to every request in the last batch. */
static void reply_to_all(struct fixture *fixture)
{
    const batch_message *batch =
        (const batch_message *)fake_env_sent(&fixture->fake, NK_FRAME_SHARD_REQUESTS);
    cr_assert_not_null(batch);
    Norikv__Internal__V1__ShardReply replies[8];
    Norikv__Internal__V1__ShardReply *list[8];
    cr_assert_leq(batch->n_requests, NK_COUNT_OF(list));
    for (size_t i = 0; i < batch->n_requests; i++) {
        norikv__internal__v1__shard_reply__init(&replies[i]);
        replies[i].id = batch->requests[i]->id;
        list[i] = &replies[i];
    }
    Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.replies = list;
    message.n_replies = batch->n_requests;
    deliver_replies(fixture, &message);
}

Test(gateway_role, registers_its_advertised_address)
{
    static const struct {
        const char *advertised;
        const char *expected;
    } cases[] = {{"", "127.0.0.1:7447"}, {"public:1", "public:1"}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        fake_env_open(&fixture.fake);
        fixture.fake.config.advertise_rpc_addr = cases[i].advertised;
        char memory[128];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        cr_assert_eq(ops->init(&fixture.fake.context, &fixture.role, &reason), NK_OK);
        tick(&fixture);
        const Norikv__Internal__V1__Register *message =
            (const Norikv__Internal__V1__Register *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
        cr_assert_not_null(message);
        cr_expect_str_eq(message->member->role, "gateway");
        cr_expect_str_eq(message->member->rpc_address, cases[i].expected, "case %zu", i);
        cr_expect_str_eq(message->member->http_address, "127.0.0.1:8080");
        close_gateway(&fixture);
    }
}

Test(gateway_role, becomes_ready_and_probes_shard_0)
{
    struct fixture fixture;
    open_gateway(&fixture);
    struct nk_health *health = fixture.fake.context.health;
    const char *reason;
    cr_expect(!nk_health_ready(health, &reason));
    cr_expect_str_eq(reason, "no-shardhost");
    deliver_snapshot(&fixture, 7, 16);
    cr_expect(!nk_health_ready(health, &reason));
    answer_ping(&fixture, 7);
    cr_expect(nk_health_ready(health, &reason));
    const batch_message *batch =
        (const batch_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REQUESTS);
    cr_assert_not_null(batch);
    cr_expect_eq(batch->requests[0]->op, NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE);
    cr_expect_eq(batch->requests[0]->shard, 0);
    reply_to_all(&fixture);
    cr_expect(nk_health_quick(health));
    fake_env_advance(&fixture.fake, 1000);

    /* This tick sends a second probe. */
    tick(&fixture);
    fake_env_advance(&fixture.fake, 1000);

    /* The second probe times out. */
    tick(&fixture);
    cr_expect(!nk_health_quick(health));
    close_gateway(&fixture);
}

/* Runs for `span_ms` and returns the number of polls for reports. If `changing` is set, the
 * shardhost restarts every 500 ms, which changes the routes. */
static size_t count_polls(struct fixture *fixture, uint64_t span_ms, bool changing)
{
    fake_env_clear_sent(&fixture->fake);
    for (uint64_t ms = 0; ms < span_ms; ms += 50) {
        if (changing && ms % 500 == 0) {
            connect_shardhost(fixture, fixture->incarnation + 1);
        }
        fake_env_advance(&fixture->fake, 50);
        Norikv__Internal__V1__ShardReply report = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
        report.id = NK_RPC_POSITIONS_ID;
        Norikv__Internal__V1__ShardReplies message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        message.replies = (Norikv__Internal__V1__ShardReply *[]){&report};
        message.n_replies = 1;
        deliver_replies(fixture, &message);
    }
    size_t count = 0;
    for (size_t i = 0; i < fixture->fake.frame_count; i++) {
        const struct fake_env_frame *frame = &fixture->fake.frames[i];
        const batch_message *batch = (const void *)fake_env_message(&fixture->fake, frame);
        for (size_t k = 0; frame->type == NK_FRAME_SHARD_REQUESTS && k < batch->n_requests; k++) {
            count +=
                batch->requests[k]->op == NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_HEALTH_REPORT;
        }
    }
    return count;
}

Test(gateway_role, polls_frequently_only_at_the_start_of_a_series_of_route_changes)
{
    struct fixture fixture;
    open_gateway(&fixture);
    fake_env_advance(&fixture.fake, 1000);
    cr_expect_geq(count_polls(&fixture, 5000, true), 20);

    /* Each of the ten view changes may still cause one probe, which includes a poll. */
    size_t sustained = count_polls(&fixture, 5000, true);
    cr_expect(sustained >= 4 && sustained <= 10, "%zu polls", sustained);
    (void)count_polls(&fixture, 1000, false);
    cr_expect_geq(count_polls(&fixture, 5000, true), 20);
    close_gateway(&fixture);
}

/* Stores in `done` how many requests have completed up to this one. */
static void record_position(struct gateway_request *request)
{
    static size_t count;
    NK_CONTAINER_OF(request, struct test_request, request)->done = ++count;
}

Test(gateway_role, a_request_does_not_wait_for_the_users_of_another_tenant)
{
    struct fixture fixture;
    open_gateway(&fixture);
    static struct test_request requests[50];
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        /* A get without a key completes as soon as it has been decoded. */
        requests[i] = get_request();
        requests[i].request.message.size = 0;
        requests[i].request.done = record_position;
        requests[i].request.caller.user = 100 + i;
        requests[i].request.caller.tenant = i + 1 < NK_COUNT_OF(requests) ? 2 : 3;
        gateway_submit(fixture.role, &requests[i].request);
    }
    tick(&fixture);
    cr_expect_eq(requests[NK_COUNT_OF(requests) - 1].done, 2);
    close_gateway(&fixture);
}

Test(gateway_role, submitted_request_completes_exactly_once)
{
    struct fixture fixture;
    open_gateway(&fixture);
    connect_shardhost(&fixture, 7);
    struct test_request test_request = get_request();
    uint64_t wakes = fixture.fake.wakes;
    gateway_submit(fixture.role, &test_request.request);

    /* The first submission must wake the event loop. */
    cr_expect_eq(fixture.fake.wakes, wakes + 1);
    struct test_request second = get_request();
    gateway_submit(fixture.role, &second.request);

    /* A wakeup is already pending, so the second submission does not need one. */
    cr_expect_eq(fixture.fake.wakes, wakes + 1);
    tick(&fixture);
    cr_expect_eq(test_request.done, 0);
    reply_to_all(&fixture);
    cr_expect_eq(test_request.done, 1);
    cr_expect_eq(test_request.request.err, NK_OK);
    cr_expect_eq(second.done, 1);
    cr_expect_eq(
        fake_env_metric(&fixture.fake, "kv_requests_total{operation=\"get\",status=\"success\"}"),
        2);

    /* Canceling a completed request has no effect. */
    gateway_cancel(fixture.role, &test_request.request);
    tick(&fixture);
    cr_expect_eq(test_request.done, 1);
    cr_expect_eq(test_request.request.err, NK_OK);
    close_gateway(&fixture);
}

Test(gateway_role, cancel_completes_once_at_every_stage)
{
    for (size_t stage = 0; stage < 3; stage++) {
        struct fixture fixture;
        open_gateway(&fixture);
        if (stage > 0) {
            /* In stage 0, the request waits for a shardhost instead of being sent. */
            connect_shardhost(&fixture, 7);
        }
        struct test_request test_request = get_request();
        gateway_submit(fixture.role, &test_request.request);
        if (stage < 2) {
            tick(&fixture);
        }
        gateway_cancel(fixture.role, &test_request.request);
        cr_expect_eq(test_request.done, 0, "case %zu", stage);
        tick(&fixture);
        cr_expect_eq(test_request.done, 1, "case %zu", stage);
        cr_expect_eq(test_request.request.err, NK_CANCELLED, "case %zu", stage);
        tick(&fixture);
        cr_expect_eq(test_request.done, 1, "case %zu", stage);
        cr_expect_eq(fake_env_metric(&fixture.fake,
                                     "kv_requests_total{operation=\"get\",status=\"cancelled\"}"),
                     1);
        close_gateway(&fixture);
    }
}

Test(gateway_role, watch_receives_views_and_closes_once)
{
    struct fixture fixture;
    open_gateway(&fixture);
    struct subscriber subscriber = {.watch = {.changed = changed, .closed = closed}};
    gateway_watch_open(fixture.role, &subscriber.watch);
    tick(&fixture);
    cr_expect_eq(subscriber.changed, 0);
    deliver_snapshot(&fixture, 7, 16);
    cr_expect_eq(subscriber.changed, 1);
    cr_expect_eq(subscriber.watch.epoch, 107);
    deliver_snapshot(&fixture, 8, 16);
    cr_expect_eq(subscriber.changed, 2);
    gateway_watch_close(fixture.role, &subscriber.watch);
    tick(&fixture);
    cr_expect_eq(subscriber.closed, 1);
    cr_expect_eq(subscriber.err, NK_CANCELLED);
    deliver_snapshot(&fixture, 9, 16);
    cr_expect_eq(subscriber.changed, 2);
    close_gateway(&fixture);
    cr_expect_eq(subscriber.closed, 1);
}

static void open_watch_on(struct fixture *fixture, struct subscriber *subscriber,
                          const struct test_connection *connection)
{
    *subscriber = (struct subscriber){
        .watch = {.caller.account = connection->account, .changed = changed, .closed = closed}};
    gateway_watch_open(fixture->role, &subscriber->watch);
}

Test(gateway_role, a_watch_that_does_not_fit_is_rejected)
{
    struct fixture fixture;
    struct test_connection connection;
    struct subscriber subscribers[2];
    open_gateway(&fixture);
    test_connection_open(&connection, fixture.fake.context.budget, NK_USER_ID_ANONYMOUS);
    (void)test_connection_fill(&connection, GATEWAY_WATCH_BYTES);
    open_watch_on(&fixture, &subscribers[0], &connection);
    open_watch_on(&fixture, &subscribers[1], &connection);
    tick(&fixture);
    cr_expect_eq(subscribers[0].closed, 0);
    cr_expect_eq(subscribers[1].closed, 1);
    cr_expect_str_eq(subscribers[1].watch.text, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
    test_connection_close(&connection);
    ops->stop(fixture.role);
    tick(&fixture);
    cr_expect_eq(budget_used_bytes(fixture.fake.context.budget), 0);
    close_gateway(&fixture);
}

Test(gateway_role, a_reclaimed_watch_closes_once_at_every_stage)
{
    enum { QUEUED, WAITING_FOR_USERS, ACCEPTED, STAGE_COUNT };
    for (int stage = 0; stage < STAGE_COUNT; stage++) {
        struct fixture fixture;
        struct test_connection greedy;
        struct test_connection light;
        struct subscriber subscriber;
        (stage == WAITING_FOR_USERS ? open_secured_gateway : open_gateway)(&fixture);
        test_connection_open(&greedy, fixture.fake.context.budget, NK_USER_ID_ANONYMOUS);
        (void)test_connection_fill(&greedy, GATEWAY_WATCH_BYTES);
        open_watch_on(&fixture, &subscriber, &greedy);
        if (stage != QUEUED) {
            tick(&fixture);
        }
        test_connection_open(&light, fixture.fake.context.budget, 2);
        (void)test_connection_charge(&light, 1);
        tick(&fixture);
        cr_expect_eq(subscriber.err, NK_BUSY, "stage %d", stage);
        cr_expect_str_eq(subscriber.watch.text, "OVERLOADED: " GATEWAY_RECLAIMED_TEXT);
        test_connection_close(&light);
        test_connection_close(&greedy);
        close_gateway(&fixture);
        cr_expect_eq(subscriber.closed, 1, "stage %d", stage);
    }
}

Test(gateway_role, redirects_clients_before_shutdown)
{
    for (int has_other_gateway = 0; has_other_gateway < 2; has_other_gateway++) {
        struct fixture fixture;
        open_gateway(&fixture);
        fixture.has_other_gateway = has_other_gateway;
        connect_shardhost(&fixture, 7);
        cr_expect_eq(ops->leave(fixture.role) > 0, has_other_gateway);
        tick(&fixture);
        const Norikv__Internal__V1__Register *message =
            (const Norikv__Internal__V1__Register *)fake_env_sent(&fixture.fake, NK_FRAME_REGISTER);
        cr_assert_not_null(message);
        cr_expect_eq(message->member->leaving, has_other_gateway);
        struct test_request late = get_request();
        gateway_submit(fixture.role, &late.request);
        tick(&fixture);
        reply_to_all(&fixture);
        cr_expect_eq(late.done, 1);
        cr_expect_eq(late.request.err, NK_OK);
        close_gateway(&fixture);
    }
}

Test(gateway_role, shutdown_drains_requests_and_rejects_new_ones)
{
    struct fixture fixture;
    open_gateway(&fixture);
    connect_shardhost(&fixture, 7);
    struct test_request sent = get_request();
    gateway_submit(fixture.role, &sent.request);
    tick(&fixture);
    struct test_request queued = get_request();
    gateway_submit(fixture.role, &queued.request);
    struct subscriber subscriber = {.watch = {.changed = changed, .closed = closed}};
    gateway_watch_open(fixture.role, &subscriber.watch);
    tick(&fixture);
    ops->stop(fixture.role);
    cr_expect_eq(subscriber.closed, 1);
    cr_expect_eq(subscriber.err, NK_UNAVAILABLE);

    /* Two requests are still in flight to the shardhost. */
    cr_expect(!ops->stopped(fixture.role));
    struct test_request late = get_request();
    gateway_submit(fixture.role, &late.request);
    cr_expect_eq(late.done, 1);
    cr_expect_eq(late.request.err, NK_UNAVAILABLE);
    struct subscriber late_subscriber = {.watch = {.changed = changed, .closed = closed}};
    gateway_watch_open(fixture.role, &late_subscriber.watch);
    cr_expect_eq(late_subscriber.closed, 1);
    fake_env_advance(&fixture.fake, 4999);
    tick(&fixture);
    cr_expect_eq(sent.done, 0);

    /* The request timeout expires. */
    fake_env_advance(&fixture.fake, 1);
    tick(&fixture);
    cr_expect_eq(sent.done, 1);
    cr_expect_eq(queued.done, 1);
    cr_expect_eq(sent.request.err, NK_EXPIRED);
    tick(&fixture);
    cr_expect(ops->stopped(fixture.role));
    close_gateway(&fixture);
}

Test(gateway_role, shard_count_mismatch_is_fatal)
{
    static const struct {
        uint32_t total_shards;
        enum nk_err err;
    } cases[] = {{16, NK_OK}, {0, NK_OK}, {32, NK_CONFLICT}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_gateway(&fixture);
        deliver_snapshot(&fixture, 7, cases[i].total_shards);
        char memory[160];
        struct nk_text reason;
        nk_text_init(&reason, memory, sizeof memory);
        cr_expect_eq(ops->fault(fixture.role, &reason), cases[i].err, "case %zu", i);
        cr_expect_str_eq(
            memory, cases[i].err == NK_OK
                        ? ""
                        : "cluster.total_shards: the cluster has 32 shards, but 16 are configured");
        close_gateway(&fixture);
    }
}

Test(gateway_role, counts_invalid_frames)
{
    struct fixture fixture;
    open_gateway(&fixture);
    deliver_snapshot(&fixture, 7, fixture.fake.config.cluster.total_shards);
    nk_peer unknown_peer = fake_env_inbound_peer(&fixture.fake);
    ops->receive(fixture.role, unknown_peer, nk_bytes_of_string("garbage"));
    cr_expect_eq(fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid\"}"),
                 1);
    Norikv__Internal__V1__Heartbeat misplaced = NORIKV__INTERNAL__V1__HEARTBEAT__INIT;
    misplaced.node_id = text("n1");
    fake_env_deliver(ops, fixture.role, unknown_peer, NK_FRAME_HEARTBEAT, &misplaced.base);
    cr_expect_eq(fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid\"}"),
                 2);
    fake_env_deliver(ops, fixture.role, unknown_peer, NK_FRAME_SHARD_REPLIES, &misplaced.base);
    cr_expect_eq(fake_env_metric(&fixture.fake, "norikv_frames_dropped_total{reason=\"invalid\"}"),
                 3);
    close_gateway(&fixture);
}

Test(gateway_role, serves_view_json_from_startup)
{
    struct fixture fixture;
    open_gateway(&fixture);
    struct nk_buf out = {0};
    gateway_view_json(fixture.role, &(struct nk_http_client){0}, &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out),
                             nk_bytes_of_string("{\"epoch\":0,\"nodes\":[],\"shards\":[]}\n")));
    deliver_snapshot(&fixture, 7, 16);
    nk_buf_clear(&out);
    gateway_view_json(fixture.role, &(struct nk_http_client){0}, &out);
    cr_expect(nk_bytes_starts_with(nk_buf_bytes(&out), nk_bytes_of_string("{\"epoch\":107,")));
    nk_buf_clear(&out);
    gateway_targets_json(fixture.role, &(struct nk_http_client){0}, &out);
    cr_expect(nk_bytes_equal(nk_buf_bytes(&out), nk_bytes_of_string("[]\n")));
    nk_buf_deinit(&out);
    close_gateway(&fixture);
}

Test(gateway_role, requests_wait_for_the_user_list_until_their_deadline)
{
    struct fixture fixture;
    open_secured_gateway(&fixture);
    struct test_request early = get_request();
    early.request.deadline_us = fixture.fake.now_us + 100 * NK_US_PER_MS;
    struct test_request without_deadline = get_request();
    struct subscriber subscriber = {.watch = {.changed = changed, .closed = closed}};
    gateway_submit(fixture.role, &without_deadline.request);
    gateway_submit(fixture.role, &early.request);
    gateway_watch_open(fixture.role, &subscriber.watch);
    cr_expect_leq(ops->tick(fixture.role), early.request.deadline_us);
    cr_expect_eq(fake_env_metric(&fixture.fake, "gateway_requests_waiting_for_users"), 3);

    fake_env_advance(&fixture.fake, 100);
    tick(&fixture);
    cr_expect_eq(early.done, 1);
    cr_expect_eq(early.request.err, NK_UNAVAILABLE);
    cr_expect_str_eq(early.request.text,
                     "NOT_LEADER: this gateway has not loaded the user list yet; the token of root "
                     "and the cluster secret work without the system shard");
    cr_expect_eq(without_deadline.done + subscriber.closed, 0);

    fake_env_advance(&fixture.fake, fixture.fake.config.limits.request_timeout_ms - 100);
    tick(&fixture);
    cr_expect_eq(without_deadline.request.err, NK_UNAVAILABLE);
    cr_expect_eq(subscriber.err, NK_UNAVAILABLE);
    close_gateway(&fixture);
}

Test(gateway_role, waiting_requests_complete_on_cancel_or_shutdown)
{
    static struct test_request requests[3];
    struct fixture fixture;
    open_secured_gateway(&fixture);
    struct subscriber subscriber = {.watch = {.changed = changed, .closed = closed}};
    gateway_watch_open(fixture.role, &subscriber.watch);
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        requests[i] = get_request();
        gateway_submit(fixture.role, &requests[i].request);
    }
    tick(&fixture);

    gateway_cancel(fixture.role, &requests[0].request);
    gateway_watch_close(fixture.role, &subscriber.watch);
    tick(&fixture);
    cr_expect_eq(requests[0].request.err, NK_CANCELLED);
    cr_expect_eq(subscriber.err, NK_CANCELLED);

    ops->stop(fixture.role);
    cr_expect_eq(requests[1].request.err, NK_UNAVAILABLE);
    close_gateway(&fixture);
    for (size_t i = 0; i < NK_COUNT_OF(requests); i++) {
        cr_expect_eq(requests[i].done, 1, "request %zu", i);
    }
    cr_expect_eq(subscriber.closed, 1);
}

Test(gateway_role, root_does_not_wait_for_the_user_list)
{
    struct fixture fixture;
    open_secured_gateway(&fixture);
    struct test_request test_request = {.request = {.op = GATEWAY_OP_AUTHORIZE_VIEW,
                                                    .caller.token = ROOT_TOKEN,
                                                    .deadline_us = UINT64_MAX,
                                                    .done = done}};
    gateway_submit(fixture.role, &test_request.request);
    tick(&fixture);
    cr_expect_eq(test_request.done, 1);
    cr_expect_eq(test_request.request.err, NK_OK);
    close_gateway(&fixture);
}

/* The gateway has no cluster secret, because certificates do not depend on users. */
Test(gateway_role, each_watch_ends_when_its_certificate_expires)
{
    struct fixture fixture;
    open_gateway(&fixture);
    struct subscriber subscribers[3];
    for (size_t i = 0; i < NK_COUNT_OF(subscribers); i++) {
        subscribers[i] = (struct subscriber){.watch = {.changed = changed, .closed = closed}};
        subscribers[i].watch.caller.certificate_expires_ms = fixture.fake.wall_ms + 100 * (i + 1);
        gateway_watch_open(fixture.role, &subscribers[i].watch);
    }
    tick(&fixture);
    for (size_t i = 0; i < NK_COUNT_OF(subscribers); i++) {
        fake_env_advance(&fixture.fake, 99);
        tick(&fixture);
        cr_expect_eq(subscribers[i].closed, 0, "watch %zu", i);
        fake_env_advance(&fixture.fake, 1);
        tick(&fixture);
        cr_expect_eq(subscribers[i].err, NK_UNAUTHENTICATED, "watch %zu", i);
    }
    close_gateway(&fixture);
}
