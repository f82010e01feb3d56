/* Tests that requests are sent, retried only when safe, and completed exactly once. The test acts
 * as the shardhosts. */

#include <criterion/criterion.h>
#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/hash.h"
#include "common/base/limits.h"
#include "common/base/prng.h"
#include "common/rpc/rpc_link.h"
#include "proto/frame.h"
#include "proto/norikv/internal/v1/shard.pb-c.h"
#include "services/gateway/routing/dispatcher.h"
#include "tests/unit/fake_env/fake_env.h"

#include "tests/unit/gateway/connection.h"
#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_dispatcher, .timeout = 60);

#define SHARDS ((uint32_t)4)

typedef Norikv__Internal__V1__ShardRequests batch_message;
typedef Norikv__Internal__V1__ShardReplies replies_message;
typedef Norikv__Internal__V1__ShardReply reply_message;

/* A request and the number of times that it has completed. */
struct test_request {
    struct gateway_request request;
    size_t completions;

    /* A copy of the response, taken at completion. */
    char response[16];
};

/* The state of one fake shardhost. */
struct host {
    /* The link used for the last frame, and the number of that frame. */
    nk_peer peer;
    uint64_t incarnation;
    uint64_t number;
};

struct fixture {
    struct fake_env fake;
    struct gateway_dispatcher *dispatcher;
    struct test_connection connection;
    struct host hosts[3];
    uint64_t term;

    /* The number of sent frames that read_sent has processed. */
    size_t frames_read;

    /* The number of batches that contained requests. */
    size_t batch_count;

    /* The last such batch, or NULL. */
    const batch_message *batch;
    nk_peer batch_to;
};

static void record_completion(void *, struct gateway_request *request)
{
    struct test_request *test_request = NK_CONTAINER_OF(request, struct test_request, request);
    test_request->completions++;
    size_t size = request->response.size;
    if (request->err == NK_OK && size > 0 && size < sizeof test_request->response) {
        memcpy(test_request->response, request->response.data, size);
    }
}

static void open_dispatcher(struct fixture *fixture)
{
    *fixture = (struct fixture){0};
    fake_env_open(&fixture->fake);
    test_connection_open(&fixture->connection, fixture->fake.context.budget, NK_USER_ID_ANONYMOUS);
    struct gateway_dispatcher_options options = {
        .env = &fixture->fake.env,
        .metrics = fixture->fake.context.metrics,
        .node_id = "n1",
        .timeouts = {100 * NK_US_PER_MS, 400 * NK_US_PER_MS, 1200 * NK_US_PER_MS},
        .total_shards = SHARDS,
        .limits = {.key_bytes_max = 16, .value_bytes_max = 1024},
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .budget = fixture->fake.context.budget,
        .completed = record_completion,
    };
    gateway_dispatcher_open(&options, &fixture->dispatcher);
}

static void close_dispatcher(struct fixture *fixture)
{
    gateway_dispatcher_close(&fixture->dispatcher);
    test_connection_close(&fixture->connection);
    fake_env_close(&fixture->fake);
}

/* Returns the dispatcher's RPC client, so that a test can modify its state. */
static struct nk_rpc_client *rpc_of(const struct fixture *fixture)
{
    return (struct nk_rpc_client *)(uintptr_t)gateway_dispatcher_rpc(fixture->dispatcher);
}

static void update_cluster(struct fixture *fixture, const struct nk_cluster *cluster)
{
    gateway_dispatcher_update_cluster(fixture->dispatcher, cluster, fixture->fake.now_us);
}

/* Delivers a frame from a shardhost with the next sequence number of its connection. */
static void deliver_replies(struct fixture *fixture, const char *node_id, replies_message *message)
{
    struct host *host = &fixture->hosts[node_id[1] - '1'];
    char address[16];
    (void)snprintf(address, sizeof address, "fake://%s", node_id);
    nk_peer peer = fake_env_link(&fixture->fake, address);
    cr_assert_neq(peer, 0, "no link to %s", node_id);
    if (peer != host->peer) {
        host->peer = peer;
        host->number = 0;
    }
    message->incarnation = host->incarnation;
    message->number = ++host->number;
    struct nk_buf packed = {0};
    size_t size = protobuf_c_message_get_packed_size(&message->base);
    (void)protobuf_c_message_pack(&message->base, nk_buf_extend(&packed, size));
    cr_expect(gateway_dispatcher_receive(fixture->dispatcher, peer, nk_buf_bytes(&packed),
                                         fixture->fake.now_us));
    nk_buf_deinit(&packed);
}

static void heartbeat(struct fixture *fixture, const char *node_id)
{
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    deliver_replies(fixture, node_id, &message);
}

/* Reports that the node leads either all shards, in a new term, or no shards. */
static void announce_leader(struct fixture *fixture, const char *node_id, bool leads)
{
    uint32_t shards[SHARDS];
    uint64_t terms[SHARDS];
    fixture->term++;
    for (uint32_t i = 0; i < SHARDS; i++) {
        shards[i] = i;
        terms[i] = leads ? fixture->term : 0;
    }
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.led_shard = shards;
    message.n_led_shard = SHARDS;
    message.led_term = terms;
    message.n_led_term = SHARDS;
    deliver_replies(fixture, node_id, &message);
}

/* Starts a new incarnation of a shardhost, which has no connections. */
static void start_host(struct fixture *fixture, const char *node_id, uint64_t incarnation)
{
    fixture->hosts[node_id[1] - '1'] = (struct host){.incarnation = incarnation};
}

/* Announces a single node that leads every shard. */
static void announce_single_node(struct fixture *fixture, uint64_t incarnation)
{
    struct nk_cluster *cluster = nodes_single(SHARDS);
    nodes_put(cluster, "n1", incarnation, NK_MEMBER_ALIVE, "g1:7447");
    update_cluster(fixture, cluster);
    nk_cluster_free(&cluster);
    start_host(fixture, "n1", incarnation);
    announce_leader(fixture, "n1", true);
}

/* Opens a dispatcher with the single node "n1" at incarnation 7. */
static void open_single(struct fixture *fixture)
{
    open_dispatcher(fixture);
    announce_single_node(fixture, 7);
}

/* Opens a dispatcher with three nodes that replicate every shard. n1 is the leader. */
static void open_three(struct fixture *fixture)
{
    open_dispatcher(fixture);
    struct nk_cluster *cluster;
    nk_cluster_new(&cluster);
    nodes_put(cluster, "n1", 7, NK_MEMBER_ALIVE, "g1:1");
    nodes_put(cluster, "n2", 7, NK_MEMBER_ALIVE, "g2:2");
    nodes_put(cluster, "n3", 7, NK_MEMBER_ALIVE, "g3:3");
    for (uint32_t i = 0; i < SHARDS; i++) {
        nodes_shard(cluster, i, "", "n1,n2,n3");
    }
    update_cluster(fixture, cluster);
    nk_cluster_free(&cluster);
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        start_host(fixture, nodes[i], 7);
        heartbeat(fixture, nodes[i]);
    }
    announce_leader(fixture, "n1", true);
}

static const uint8_t get_bytes[] = "\x0a\x01k";
static const uint8_t put_bytes[] = "\x0a\x01k\x12\x01v";
static const uint8_t put_with_id_bytes[] = "\x0a\x01k\x12\x01v\x22\x02id";

static struct test_request get_request(void)
{
    return (struct test_request){.request = {.op = GATEWAY_OP_GET,
                                             .message = {get_bytes, sizeof get_bytes - 1},
                                             .deadline_us = UINT64_MAX}};
}

static struct test_request put_request(bool idempotency_key)
{
    struct test_request test_request = {.request = {.op = GATEWAY_OP_PUT,
                                                    .message = {put_bytes, sizeof put_bytes - 1},
                                                    .deadline_us = UINT64_MAX}};
    if (idempotency_key) {
        test_request.request.message = nk_bytes_of(put_with_id_bytes, sizeof put_with_id_bytes - 1);
    }
    return test_request;
}

static void accept(struct fixture *fixture, struct test_request *test_request)
{
    gateway_dispatcher_accept(fixture->dispatcher, &test_request->request, fixture->fake.now_us);
}

static void tick(struct fixture *fixture)
{
    (void)gateway_dispatcher_tick(fixture->dispatcher, fixture->fake.now_us);
}

/* Submits a request, which is sent if the shard has a leader. */
static void dispatch(struct fixture *fixture, struct test_request *test_request)
{
    accept(fixture, test_request);
    tick(fixture);
}

/* Advances the clock without delivering heartbeats. */
static void advance_silent(struct fixture *fixture, uint64_t span_ms)
{
    fake_env_advance(&fixture->fake, span_ms);
    tick(fixture);
}

/* Advances the clock and delivers a heartbeat from every connected shardhost. */
static void advance(struct fixture *fixture, uint64_t span_ms)
{
    fake_env_advance(&fixture->fake, span_ms);
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (size_t i = 0; i < NK_COUNT_OF(nodes); i++) {
        if (fixture->hosts[i].number > 0) {
            heartbeat(fixture, nodes[i]);
        }
    }
    tick(fixture);
}

/* Processes the frames sent since the last call. */
static void read_sent(struct fixture *fixture)
{
    struct fake_env *fake = &fixture->fake;
    for (; fixture->frames_read < fake->frame_count; fixture->frames_read++) {
        const struct fake_env_frame *frame = &fake->frames[fixture->frames_read];
        const batch_message *batch = (const batch_message *)fake_env_message(fake, frame);
        if (batch->n_requests > 0) {
            fixture->batch_count++;
            fixture->batch = batch;
            fixture->batch_to = frame->to;
        }
    }
}

/* Returns the number of batches that contained requests. */
static size_t batches(struct fixture *fixture)
{
    read_sent(fixture);
    return fixture->batch_count;
}

static const batch_message *last_batch(struct fixture *fixture)
{
    read_sent(fixture);
    cr_assert_not_null(fixture->batch);
    return fixture->batch;
}

/* Returns the address that the last batch was sent to. */
static const char *last_target(struct fixture *fixture)
{
    (void)last_batch(fixture);
    return fake_env_address(&fixture->fake, fixture->batch_to);
}

struct canned_reply {
    enum nk_err err;
    const char *message;
    const char *response;
    const char *leader;
};

static void reply_to_request(struct fixture *fixture, const char *node_id, uint64_t id,
                             const struct canned_reply *canned_reply)
{
    reply_message reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply_message *list[] = {&reply};
    reply.id = id;
    reply.err = (uint32_t)canned_reply->err;
    reply.message = (char *)(uintptr_t)(canned_reply->message != NULL ? canned_reply->message : "");
    reply.leader_node =
        (char *)(uintptr_t)(canned_reply->leader != NULL ? canned_reply->leader : "");
    if (canned_reply->response != NULL) {
        reply.response.data = (uint8_t *)(uintptr_t)canned_reply->response;
        reply.response.len = strlen(canned_reply->response);
    }
    replies_message replies = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    replies.replies = list;
    replies.n_replies = 1;
    deliver_replies(fixture, node_id, &replies);
}

/* Replies from the given node to the first request of the last batch. */
static void reply_to_last(struct fixture *fixture, const char *node_id,
                          const struct canned_reply *canned_reply)
{
    reply_to_request(fixture, node_id, last_batch(fixture)->requests[0]->id, canned_reply);
}

static void expect_completion(const struct test_request *test_request, enum nk_err err,
                              const char *text)
{
    cr_expect_eq(test_request->completions, 1, "completed %zu times", test_request->completions);
    cr_expect_eq(test_request->request.err, err, "%s", test_request->request.text);
    cr_expect_str_eq(test_request->request.text, text);
}

#define NOT_APPLIED "deadline exceeded before a response arrived; no changes were made"
#define UNKNOWN                                                                                    \
    "COMMIT_TIMEOUT: "                                                                             \
    "timed out waiting for the write to commit; it may still be applied"
#define LOST                                                                                       \
    "COMMIT_TIMEOUT: "                                                                             \
    "lost the connection to the shardhost; the write may have been applied"
#define NO_LEADER "NOT_LEADER: timed out waiting for a shard leader; the request was not executed"
#define NO_QUORUM                                                                                  \
    "QUORUM_UNAVAILABLE: a majority of the replicas of the key's shard cannot be reached; "        \
    "the request was not executed"
#define STOPPING "NOT_LEADER: the gateway is shutting down; the request was not executed"

Test(gateway_dispatcher, routes_a_request_to_the_shard_leader)
{
    struct fixture fixture;
    open_three(&fixture);
    announce_leader(&fixture, "n2", true);
    struct test_request test_request = get_request();
    dispatch(&fixture, &test_request);
    cr_assert_eq(batches(&fixture), 1);
    cr_expect_str_eq(last_target(&fixture), "fake://n2");
    const batch_message *batch = last_batch(&fixture);
    cr_expect_eq(batch->incarnation, 7);
    cr_expect_eq(batch->requests[0]->shard, nk_shard_of_key(nk_bytes_of_string("k"), SHARDS));
    cr_expect_eq(batch->requests[0]->timeout_ms, 5000);
    cr_expect_eq(test_request.completions, 0);
    reply_to_last(&fixture, "n2", &(struct canned_reply){.response = "value"});
    expect_completion(&test_request, NK_OK, "");
    cr_expect_str_eq(test_request.response, "value");
    close_dispatcher(&fixture);
}

static struct test_request transfer_request(void)
{
    /* ShardInfo {id: 2, replicas {node_id: "n3", leader: true}} */
    static const uint8_t bytes[] = "\x08\x02\x12\x06\x0a\x02n3\x10\x01";
    return (struct test_request){.request = {.op = GATEWAY_OP_TRANSFER,
                                             .message = {bytes, sizeof bytes - 1},
                                             .deadline_us = UINT64_MAX}};
}

Test(gateway_dispatcher, numbers_the_attempts_of_an_administrative_call)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = transfer_request();
    dispatch(&fixture, &test_request);
    uint64_t token = last_batch(&fixture)->requests[0]->token;
    cr_expect_neq(token, 0);
    cr_expect_eq(last_batch(&fixture)->requests[0]->attempt, 0);
    announce_single_node(&fixture, 8);
    tick(&fixture);
    cr_expect_eq(last_batch(&fixture)->requests[0]->token, token);
    cr_expect_eq(last_batch(&fixture)->requests[0]->attempt, 1);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, transfer_goes_to_the_leader_and_then_the_target)
{
    struct fixture fixture;
    open_three(&fixture);
    struct test_request test_request = transfer_request();
    dispatch(&fixture, &test_request);
    cr_expect_str_eq(last_target(&fixture), "fake://n1");
    cr_expect_eq(last_batch(&fixture)->requests[0]->shard, 2);
    reply_to_last(&fixture, "n1", &(struct canned_reply){NK_NOT_LEADER, NULL, NULL, "n3"});
    tick(&fixture);
    cr_expect_str_eq(last_target(&fixture), "fake://n3");
    reply_to_last(&fixture, "n3", &(struct canned_reply){NK_NOT_LEADER, NULL, NULL, NULL});
    announce_leader(&fixture, "n3", true);
    tick(&fixture);
    cr_expect_str_eq(last_target(&fixture), "fake://n3");
    reply_to_last(&fixture, "n3", &(struct canned_reply){NK_OK, NULL, "info", NULL});
    expect_completion(&test_request, NK_OK, "");
    cr_expect_str_eq(test_request.response, "info");

    test_request = transfer_request();
    dispatch(&fixture, &test_request);
    reply_to_last(&fixture, "n3", &(struct canned_reply){NK_NOT_LEADER, NULL, NULL, NULL});
    advance(&fixture, 5000);
    expect_completion(&test_request, NK_EXPIRED,
                      "the operation has not completed yet; retry the request to continue");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, forwards_permanent_errors_with_their_message)
{
    static const struct {
        struct canned_reply canned_reply;
        const char *text;
    } cases[] = {
        {{NK_CONFLICT, "version mismatch: expected 1.2, found 1.3", NULL, NULL},
         "version mismatch: expected 1.2, found 1.3"},
        {{NK_BUSY, "OVERLOADED: too many writes", NULL, NULL}, "OVERLOADED: too many writes"},
        {{NK_NO_SPACE, "", NULL, NULL}, "DISK_FULL"},
        {{NK_INVALID, "bad \xff\n", NULL, NULL}, "bad ??"},
        {{NK_QUARANTINED, "SHARD_QUARANTINED: corrupt", NULL, NULL}, "SHARD_QUARANTINED: corrupt"},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request test_request = put_request(false);
        dispatch(&fixture, &test_request);
        reply_to_last(&fixture, "n1", &cases[i].canned_reply);
        expect_completion(&test_request, cases[i].canned_reply.err, cases[i].text);
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, hides_internal_errors_behind_an_id)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = get_request();
    dispatch(&fixture, &test_request);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.err = NK_IO, .message = "secret path"});
    cr_expect_eq(test_request.request.err, NK_IO);
    cr_expect_eq(strncmp(test_request.request.text, "internal error, id ", 19), 0);
    cr_expect_eq(strlen(test_request.request.text), 19 + 16);
    cr_expect_eq(fixture.fake.log_counts[NK_LOG_ERROR], 1);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, does_not_send_invalid_requests)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = get_request();
    test_request.request.message = nk_bytes_of(NULL, 0);
    accept(&fixture, &test_request);
    expect_completion(&test_request, NK_INVALID, "key is empty; it must have 1 to 16 bytes");
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 0);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, follows_only_the_first_hint_without_backoff)
{
    struct fixture fixture;
    open_three(&fixture);
    struct test_request test_request = put_request(false);
    dispatch(&fixture, &test_request);
    cr_expect_str_eq(last_target(&fixture), "fake://n1");
    reply_to_last(&fixture, "n1", &(struct canned_reply){.err = NK_NOT_LEADER, .leader = "n2"});
    tick(&fixture);
    cr_assert_eq(batches(&fixture), 2);
    cr_expect_str_eq(last_target(&fixture), "fake://n2");
    /* Two nodes that each name the other as the leader must not cause a tight redirect loop. */
    reply_to_last(&fixture, "n2", &(struct canned_reply){.err = NK_NOT_LEADER, .leader = "n1"});
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 2);
    advance(&fixture, 10);
    cr_expect_eq(batches(&fixture), 3);
    cr_expect_eq(test_request.completions, 0);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "done"});
    expect_completion(&test_request, NK_OK, "");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, retries_with_backoff_until_the_deadline)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = put_request(false);
    accept(&fixture, &test_request);
    size_t attempts = 0;
    for (size_t ms = 0; ms < 5000; ms++) {
        tick(&fixture);
        if (batches(&fixture) > attempts) {
            attempts++;
            reply_to_last(&fixture, "n1", &(struct canned_reply){.err = NK_NOT_LEADER});
        }
        cr_assert_eq(test_request.completions, 0, "after %zu ms", ms);
        advance(&fixture, 1);
    }
    tick(&fixture);
    expect_completion(&test_request, NK_NOT_LEADER, NO_LEADER);
    cr_expect_str_eq(test_request.request.leader_hint, "g1:7447");
    cr_expect_gt(attempts, 30);
    cr_expect_lt(attempts, 45);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, timeout_error_reports_whether_the_outcome_is_unknown)
{
    static const struct {
        bool put;

        /* Whether the shard has a known leader. */
        bool known;
        enum nk_err err;
        const char *text;
    } cases[] = {
        {true, true, NK_TIMEOUT, UNKNOWN},
        {false, true, NK_EXPIRED, NOT_APPLIED},
        {true, false, NK_NOT_LEADER, NO_LEADER},
        {false, false, NK_NOT_LEADER, NO_LEADER},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_dispatcher(&fixture);
        if (cases[i].known) {
            announce_single_node(&fixture, 7);
        }
        struct test_request test_request = cases[i].put ? put_request(true) : get_request();
        test_request.request.deadline_us = fixture.fake.now_us + 100 * NK_US_PER_MS;
        dispatch(&fixture, &test_request);
        cr_expect_eq(batches(&fixture), cases[i].known ? 1 : 0, "case %zu", i);
        advance(&fixture, 99);
        cr_expect_eq(test_request.completions, 0, "case %zu", i);
        advance(&fixture, 1);
        expect_completion(&test_request, cases[i].err, cases[i].text);

        /* The gateway cancels the request on the shardhost. */
        if (cases[i].known) {
            const batch_message *batch =
                (const batch_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REQUESTS);
            cr_expect_eq(batch->n_cancelled, 1, "case %zu", i);
        }
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, limits_the_deadline_of_a_write)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request put = put_request(true);
    put.request.deadline_us = fixture.fake.now_us + 3600 * NK_US_PER_SEC;
    dispatch(&fixture, &put);
    cr_expect_eq(last_batch(&fixture)->requests[0]->timeout_ms, 600000);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "done"});
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, expired_deadline_fails_immediately)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = put_request(false);
    test_request.request.deadline_us = fixture.fake.now_us;
    accept(&fixture, &test_request);
    expect_completion(&test_request, NK_EXPIRED, NOT_APPLIED);
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 0);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, retries_only_idempotent_requests_after_a_crash)
{
    static const struct {
        bool put;
        bool idempotency_key;
        bool retried;
    } cases[] = {{false, false, true}, {true, true, true}, {true, false, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request test_request =
            cases[i].put ? put_request(cases[i].idempotency_key) : get_request();
        dispatch(&fixture, &test_request);
        announce_single_node(&fixture, 8);
        tick(&fixture);
        if (!cases[i].retried) {
            expect_completion(&test_request, NK_TIMEOUT, LOST);
        } else {
            cr_expect_eq(test_request.completions, 0, "case %zu", i);
            cr_expect_eq(batches(&fixture), 2, "case %zu", i);
            reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "again"});
            expect_completion(&test_request, NK_OK, "");
        }
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, resends_a_transaction_only_if_it_is_read_only_or_has_an_idempotency_key)
{
    static const struct {
        enum gateway_op op;
        const char *message;
        enum gateway_op sent_as;
        bool retried;
    } cases[] = {
        {GATEWAY_OP_TXN, "\x0a\x05\x0a\x03\x0a\x01k", GATEWAY_OP_TXN_READ, true},
        {GATEWAY_OP_TXN, "\x0a\x05\x12\x03\x0a\x01k", GATEWAY_OP_TXN, false},
        {GATEWAY_OP_TXN, "\x0a\x05\x12\x03\x0a\x01k\x12\x02id", GATEWAY_OP_TXN, true},
        {GATEWAY_OP_INCREMENT, "\x0a\x01k\x10\x02", GATEWAY_OP_INCREMENT, false},
        {GATEWAY_OP_INCREMENT, "\x0a\x01k\x10\x02\x22\x02id", GATEWAY_OP_INCREMENT, true},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request test_request = {
            .request = {.op = cases[i].op,
                        .message = nk_bytes_of_string(cases[i].message),
                        .deadline_us = UINT64_MAX}};
        dispatch(&fixture, &test_request);
        cr_expect_eq(last_batch(&fixture)->requests[0]->op,
                     gateway_operation_of(cases[i].sent_as)->shard_op, "case %zu", i);
        announce_single_node(&fixture, 8);
        tick(&fixture);
        cr_expect_eq(batches(&fixture), cases[i].retried ? 2 : 1, "case %zu", i);
        if (!cases[i].retried) {
            expect_completion(&test_request, NK_TIMEOUT, LOST);
        }
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, write_outcome_stays_unknown_after_a_lost_attempt)
{
    static const enum nk_err errs[] = {NK_BUSY, NK_NO_SPACE, NK_NO_QUORUM, NK_EXPIRED};
    for (size_t i = 0; i < NK_COUNT_OF(errs); i++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request test_request = put_request(true);
        dispatch(&fixture, &test_request);
        announce_single_node(&fixture, 8);
        tick(&fixture);
        reply_to_last(&fixture, "n1", &(struct canned_reply){.err = errs[i]});
        expect_completion(&test_request, NK_TIMEOUT, UNKNOWN);
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, ignores_duplicate_and_unsolicited_replies)
{
    struct fixture fixture;
    open_three(&fixture);
    struct test_request test_request = put_request(true);
    dispatch(&fixture, &test_request);
    reply_to_last(&fixture, "n2", &(struct canned_reply){.response = "wrong"});
    cr_expect_eq(test_request.completions, 0);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "right"});
    expect_completion(&test_request, NK_OK, "");
    cr_expect_str_eq(test_request.response, "right");
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "again"});
    cr_expect_eq(test_request.completions, 1);
    struct gateway_dispatcher *dispatcher = fixture.dispatcher;
    uint64_t now_us = fixture.fake.now_us;
    cr_expect(!gateway_dispatcher_receive(dispatcher, 1, nk_bytes_of_string("\xff"), now_us));
    /* This message reports leadership of a shard but omits the term. */
    cr_expect(!gateway_dispatcher_receive(dispatcher, 1, nk_bytes_of_string("\x20\x01"), now_us));
    cr_expect(gateway_dispatcher_receive(dispatcher, 999, nk_bytes_of(NULL, 0), now_us));
    close_dispatcher(&fixture);
}

/* Retryable requests move to another replica. Other requests wait for the original shardhost. */
Test(gateway_dispatcher, fails_over_only_idempotent_requests)
{
    static const struct {
        bool put;
        bool idempotency_key;
        bool moves;
    } cases[] = {{false, false, true}, {true, true, true}, {true, false, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_three(&fixture);
        struct test_request test_request =
            cases[i].put ? put_request(cases[i].idempotency_key) : get_request();
        dispatch(&fixture, &test_request);
        for (size_t ms = 100; ms <= 400; ms += 100) {
            cr_expect_eq(batches(&fixture), 1, "case %zu", i);
            fake_env_advance(&fixture.fake, 100);
            heartbeat(&fixture, "n2");
            heartbeat(&fixture, "n3");
            tick(&fixture);
        }
        cr_expect_eq(test_request.completions, 0, "case %zu", i);
        cr_expect_eq(batches(&fixture), cases[i].moves ? 2 : 1, "case %zu", i);
        if (cases[i].moves) {
            cr_expect_str_neq(last_target(&fixture), "fake://n1", "case %zu", i);
            const char *node = last_target(&fixture) + strlen("fake://");
            reply_to_last(&fixture, node, &(struct canned_reply){.err = NK_NOT_LEADER});
            tick(&fixture);

            /* There is no leader yet. */
            cr_expect_eq(batches(&fixture), 2, "case %zu", i);
            announce_leader(&fixture, "n3", true);
            tick(&fixture);
            cr_expect_eq(batches(&fixture), 3, "case %zu", i);
            cr_expect_str_eq(last_target(&fixture), "fake://n3", "case %zu", i);
            reply_to_last(&fixture, "n3", &(struct canned_reply){.response = "done"});
        } else {
            /* The shardhost was merely slow. */
            reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "done"});
        }
        expect_completion(&test_request, NK_OK, "");
        close_dispatcher(&fixture);
    }
}

/* The disk of n1 has stalled, so n1 never learns the outcome of the writes that it proposed. */
Test(gateway_dispatcher, retries_on_the_new_leader_if_the_old_one_hangs)
{
    for (size_t i = 0; i < 2; i++) {
        bool idempotency_key = i == 1;
        struct fixture fixture;
        open_three(&fixture);
        advance(&fixture, 1000);
        struct test_request test_request = put_request(idempotency_key);
        dispatch(&fixture, &test_request);
        announce_leader(&fixture, "n1", false);
        announce_leader(&fixture, "n2", true);
        advance(&fixture, 100);
        cr_expect_eq(batches(&fixture), 1, "the former leader must get time to respond");
        advance(&fixture, 100);
        cr_expect_eq(batches(&fixture), idempotency_key ? 2 : 1);
        for (size_t ms = 0; ms < 600; ms += 100) {
            advance(&fixture, 100);
        }
        cr_expect_eq(batches(&fixture), idempotency_key ? 2 : 1);
        const char *node = idempotency_key ? "n2" : "n1";
        cr_expect_str_eq(last_target(&fixture) + strlen("fake://"), node);
        reply_to_last(&fixture, node, &(struct canned_reply){.response = "done"});
        expect_completion(&test_request, NK_OK, "");
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, non_idempotent_write_fails_with_its_connection)
{
    struct fixture fixture;
    open_three(&fixture);
    struct test_request test_request = put_request(false);
    dispatch(&fixture, &test_request);
    nk_peer before = fake_env_link(&fixture.fake, "fake://n1");
    for (size_t ms = 100; ms <= 1200; ms += 100) {
        cr_assert_eq(test_request.completions, 0, "after %zu ms", ms);
        fake_env_advance(&fixture.fake, 100);
        heartbeat(&fixture, "n2");
        tick(&fixture);
    }
    expect_completion(&test_request, NK_TIMEOUT, LOST);
    cr_expect_neq(fake_env_link(&fixture.fake, "fake://n1"), before);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, waits_for_the_only_shardhost)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request sent = get_request();
    dispatch(&fixture, &sent);
    for (size_t i = 0; i < 9; i++) {
        advance_silent(&fixture, 100);
    }
    struct test_request late = put_request(false);
    dispatch(&fixture, &late);
    cr_expect_eq(batches(&fixture), 1);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "slow"});
    expect_completion(&sent, NK_OK, "");
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 2);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "now"});
    expect_completion(&late, NK_OK, "");
    close_dispatcher(&fixture);
}

/* The time for which the gateway itself was paused must not count toward the shardhosts' heartbeat
 * timeouts. */
Test(gateway_dispatcher, local_pause_does_not_time_out_links)
{
    struct fixture fixture;
    open_three(&fixture);
    tick(&fixture);
    struct test_request test_request = put_request(false);
    dispatch(&fixture, &test_request);
    advance_silent(&fixture, 5000 - 1);
    cr_expect_eq(test_request.completions, 0);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "done"});
    expect_completion(&test_request, NK_OK, "");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, treats_a_frame_gap_as_a_lost_attempt)
{
    static const struct {
        bool put;
        bool retried;
    } cases[] = {{false, true}, {true, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request test_request = cases[i].put ? put_request(false) : get_request();
        dispatch(&fixture, &test_request);

        /* Drop the frame that would have carried the response. */
        fixture.hosts[0].number++;
        heartbeat(&fixture, "n1");
        cr_expect_eq(test_request.completions, cases[i].retried ? 0 : 1, "case %zu", i);

        /* The gateway opens a new connection. */
        tick(&fixture);
        cr_expect_eq(batches(&fixture), 1, "case %zu", i);
        announce_leader(&fixture, "n1", true);
        tick(&fixture);
        cr_expect_eq(batches(&fixture), cases[i].retried ? 2 : 1, "case %zu", i);
        gateway_dispatcher_cancel(fixture.dispatcher, &test_request.request);
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, node_resumes_after_a_frame_gap_until_its_link_is_silent)
{
    struct fixture fixture;
    open_single(&fixture);
    const struct gateway_node *node =
        gateway_router_node(gateway_dispatcher_router(fixture.dispatcher), 0);
    fixture.hosts[0].number++;
    heartbeat(&fixture, "n1");
    cr_expect(!node->reachable && node->resuming);
    for (size_t i = 0; i < 5; i++) {
        fake_env_advance(&fixture.fake, 100);
        tick(&fixture);
    }
    cr_expect(!node->reachable && !node->resuming);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, stale_reads_try_the_nearest_replica_first)
{
    static const char *const levels[] = {"stale_ok", "eventual", "bounded_staleness", "lease"};
    for (size_t i = 0; i < NK_COUNT_OF(levels); i++) {
        struct fixture fixture;
        open_three(&fixture);
        announce_leader(&fixture, "n2", true);
        char message[32];
        int size = snprintf(message, sizeof message, "\x0a\x01k\x12%c%s", (char)strlen(levels[i]),
                            levels[i]);
        struct test_request test_request = get_request();
        test_request.request.message = nk_bytes_of(message, (size_t)size);
        dispatch(&fixture, &test_request);
        if (i < 3) {
            cr_expect_str_eq(last_target(&fixture), "fake://n1", "%s", levels[i]);
            reply_to_last(&fixture, "n1",
                          &(struct canned_reply){.err = NK_NOT_LEADER, .leader = "n2"});
            tick(&fixture);
        }
        cr_expect_str_eq(last_target(&fixture), "fake://n2", "%s", levels[i]);
        reply_to_last(&fixture, "n2", &(struct canned_reply){.response = "value"});
        expect_completion(&test_request, NK_OK, "");
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, follows_a_hint_without_backoff_if_the_leader_has_just_reconnected)
{
    struct fixture fixture;
    open_three(&fixture);
    announce_leader(&fixture, "n1", false);

    /* n3 stops sending heartbeats. */
    fixture.hosts[2].number = 0;
    for (size_t i = 0; i < 10; i++) {
        advance(&fixture, 100);
    }
    struct test_request test_request = put_request(false);
    test_request.request.deadline_us = fixture.fake.now_us + 2000 * NK_US_PER_MS;
    dispatch(&fixture, &test_request);
    struct canned_reply redirect = {.err = NK_NOT_LEADER, .leader = "n3"};
    reply_to_last(&fixture, last_target(&fixture) + strlen("fake://"), &redirect);
    advance(&fixture, 20);
    cr_assert_eq(batches(&fixture), 2);

    start_host(&fixture, "n3", 8);
    heartbeat(&fixture, "n3");
    reply_to_last(&fixture, last_target(&fixture) + strlen("fake://"), &redirect);
    tick(&fixture);
    cr_assert_eq(batches(&fixture), 3);
    cr_expect_str_eq(last_target(&fixture), "fake://n3");
    reply_to_last(&fixture, "n3", &(struct canned_reply){.response = "done"});
    expect_completion(&test_request, NK_OK, "");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, returns_a_hint_for_an_unreachable_leader)
{
    struct fixture fixture;
    open_three(&fixture);
    announce_leader(&fixture, "n1", false);

    /* n3 stops sending heartbeats. */
    fixture.hosts[2].number = 0;
    struct test_request test_request = put_request(false);
    test_request.request.deadline_us = fixture.fake.now_us + 2000 * NK_US_PER_MS;
    for (size_t i = 0; i < 10; i++) {
        advance(&fixture, 100);
    }
    accept(&fixture, &test_request);
    size_t replied = 0;
    while (test_request.completions == 0) {
        advance(&fixture, 10);
        if (batches(&fixture) > replied) {
            replied++;
            const char *node = last_target(&fixture) + strlen("fake://");
            cr_expect_str_neq(node, "n3");
            reply_to_last(&fixture, node,
                          &(struct canned_reply){.err = NK_NOT_LEADER, .leader = "n3"});
        }
    }
    expect_completion(&test_request, NK_NOT_LEADER, NO_LEADER);
    cr_expect_str_eq(test_request.request.leader_hint, "g3:3");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, reports_loss_of_quorum)
{
    struct fixture fixture;
    open_three(&fixture);
    announce_leader(&fixture, "n1", false);
    fixture.hosts[1].number = 0;
    fixture.hosts[2].number = 0;
    for (size_t i = 0; i < 10; i++) {
        advance(&fixture, 100);
    }
    struct test_request test_request = put_request(false);
    accept(&fixture, &test_request);
    gateway_dispatcher_abort_all(fixture.dispatcher);
    expect_completion(&test_request, NK_NO_QUORUM, NO_QUORUM);
    close_dispatcher(&fixture);
}

/* n3 is partitioned from the start, and n2 after 3 seconds. There is no leader. */
Test(gateway_dispatcher, reports_loss_of_quorum_before_the_deadline)
{
    struct fixture fixture;
    open_three(&fixture);
    announce_leader(&fixture, "n1", false);
    fixture.hosts[2].number = 0;
    struct test_request test_request = get_request();
    dispatch(&fixture, &test_request);
    size_t replied = 0;
    for (uint64_t ms = 0; ms < 4000 && test_request.completions == 0; ms += 10) {
        if (ms == 3000) {
            fixture.hosts[1].number = 0;
        }
        cr_expect(test_request.completions == 0 || ms > 3000,
                  "the request must wait while a quorum is reachable");
        if (batches(&fixture) > replied) {
            replied = batches(&fixture);
            const char *node = last_target(&fixture) + strlen("fake://");
            if (fixture.hosts[node[1] - '1'].number > 0) {
                reply_to_last(&fixture, node, &(struct canned_reply){.err = NK_NOT_LEADER});
            }
        }
        advance(&fixture, 10);
    }
    expect_completion(&test_request, NK_NO_QUORUM, NO_QUORUM);
    close_dispatcher(&fixture);
}

/* Failing early would not help, because the client has no other gateway to try. */
Test(gateway_dispatcher, waits_for_a_single_shardhost_to_restart)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = get_request();
    fixture.hosts[0].number = 0;
    for (size_t i = 0; i < 50; i++) {
        advance(&fixture, 100);
        if (i == 5) {
            dispatch(&fixture, &test_request);
        }
    }
    cr_expect_eq(test_request.completions, 0);
    announce_single_node(&fixture, 8);
    tick(&fixture);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "value"});
    expect_completion(&test_request, NK_OK, "");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, fails_on_a_full_queue_and_retries_a_closed_link)
{
    static const struct {
        enum nk_err err;
        bool completes;
    } cases[] = {{NK_BUSY, true}, {NK_UNAVAILABLE, false}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_single(&fixture);
        fake_env_fail(&fixture.fake, FAKE_ENV_NET_SEND, 1, cases[i].err);
        struct test_request test_request = put_request(false);
        dispatch(&fixture, &test_request);
        if (cases[i].completes) {
            expect_completion(&test_request, NK_BUSY,
                              "OVERLOADED: the send queue to the shardhost is full");
        } else {
            cr_expect_eq(test_request.completions, 0);
            advance(&fixture, 5);
            cr_expect_eq(batches(&fixture), 1);
        }
        close_dispatcher(&fixture);
    }
}

static struct test_request charged_to(struct test_connection *connection,
                                      struct test_request request)
{
    request.request.caller.account = connection->account;
    request.request.charge = test_connection_charge(connection, GATEWAY_REQUEST_BYTES);
    return request;
}

Test(gateway_dispatcher, retries_an_overload_only_for_the_user_that_holds_less)
{
    const struct canned_reply overloaded = {.err = NK_BUSY, .message = "OVERLOADED: full"};
    struct fixture fixture;
    open_single(&fixture);
    struct test_request greedy[4];
    for (size_t i = 0; i < NK_COUNT_OF(greedy); i++) {
        greedy[i] = charged_to(&fixture.connection, put_request(false));
        dispatch(&fixture, &greedy[i]);
    }
    uint64_t greedy_id = last_batch(&fixture)->requests[0]->id;
    struct test_connection light;
    test_connection_open(&light, fixture.fake.context.budget, 2);
    struct test_request other = charged_to(&light, put_request(false));
    uint64_t accepted_us = fixture.fake.now_us;
    fake_env_fail(&fixture.fake, FAKE_ENV_NET_SEND, 1, NK_BUSY);
    dispatch(&fixture, &other);
    reply_to_request(&fixture, "n1", greedy_id, &overloaded);
    expect_completion(&greedy[3], NK_BUSY, "OVERLOADED: full");

    /* The retries end halfway to the deadline. */
    while (other.completions == 0) {
        size_t batch_count = batches(&fixture);
        advance(&fixture, 50);
        if (batches(&fixture) > batch_count) {
            reply_to_last(&fixture, "n1", &overloaded);
        }
    }
    expect_completion(&other, NK_BUSY, "OVERLOADED: full");
    cr_expect_gt(fixture.fake.now_us - accepted_us, 2 * NK_US_PER_SEC);
    cr_expect_lt(fixture.fake.now_us - accepted_us, 3 * NK_US_PER_SEC);
    test_connection_close(&light);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, sends_as_soon_as_a_leader_is_known)
{
    struct fixture fixture;
    open_dispatcher(&fixture);
    struct test_request test_request = get_request();
    dispatch(&fixture, &test_request);
    advance(&fixture, 4);
    cr_expect_eq(batches(&fixture), 0);
    announce_single_node(&fixture, 7);

    /* The request is sent before its backoff expires. */
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 1);
    gateway_dispatcher_cancel(fixture.dispatcher, &test_request.request);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, cancel_skips_completion_and_notifies_the_shardhost)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request test_request = put_request(false);
    dispatch(&fixture, &test_request);
    gateway_dispatcher_cancel(fixture.dispatcher, &test_request.request);

    /* Canceling twice has no effect. */
    gateway_dispatcher_cancel(fixture.dispatcher, &test_request.request);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "late"});
    tick(&fixture);
    cr_expect_eq(test_request.completions, 0);
    const batch_message *batch =
        (const batch_message *)fake_env_sent(&fixture.fake, NK_FRAME_SHARD_REQUESTS);
    cr_expect_eq(batch->n_cancelled, 1);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, stop_fails_unsent_requests_and_drains_the_rest)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request sent = put_request(false);
    struct test_request unsent = put_request(false);
    struct test_request rejected = put_request(false);
    struct test_request late = put_request(false);
    dispatch(&fixture, &sent);
    accept(&fixture, &unsent);
    gateway_dispatcher_stop(fixture.dispatcher);
    expect_completion(&unsent, NK_UNAVAILABLE, STOPPING);
    accept(&fixture, &rejected);
    expect_completion(&rejected, NK_UNAVAILABLE, STOPPING);
    gateway_dispatcher_reject_stopping(&late.request);
    cr_expect_eq(late.request.err, NK_UNAVAILABLE);
    cr_expect_str_eq(late.request.text, STOPPING);

    /* The request is not retried during shutdown. */
    reply_to_last(&fixture, "n1", &(struct canned_reply){.err = NK_NOT_LEADER});
    expect_completion(&sent, NK_UNAVAILABLE, STOPPING);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, tick_returns_the_next_deadline)
{
    struct fixture fixture;
    open_dispatcher(&fixture);
    uint64_t now_us = fixture.fake.now_us;
    cr_expect_eq(gateway_dispatcher_tick(fixture.dispatcher, now_us), UINT64_MAX);
    struct test_request test_request = get_request();
    test_request.request.deadline_us = now_us + 7 * NK_US_PER_MS;
    accept(&fixture, &test_request);
    cr_expect_eq(gateway_dispatcher_tick(fixture.dispatcher, now_us), now_us + 5 * NK_US_PER_MS);
    now_us += 5 * NK_US_PER_MS;
    cr_expect_eq(gateway_dispatcher_tick(fixture.dispatcher, now_us),
                 test_request.request.deadline_us);
    gateway_dispatcher_cancel(fixture.dispatcher, &test_request.request);
    announce_single_node(&fixture, 7);
    cr_expect_eq(gateway_dispatcher_tick(fixture.dispatcher, now_us), now_us + 200 * NK_US_PER_MS);
    close_dispatcher(&fixture);
}

/* Under random failures, each request must complete exactly once. */
Test(gateway_dispatcher, every_request_completes_exactly_once)
{
    for (uint64_t seed = 1; seed <= 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        struct fixture fixture;
        open_dispatcher(&fixture);
        uint64_t incarnation = 7;
        announce_single_node(&fixture, incarnation);
        struct test_request test_request[200];
        size_t count = 0;
        while (count < NK_COUNT_OF(test_request)) {
            switch (nk_prng_below(&prng, 9)) {
            case 0:
                announce_single_node(&fixture, ++incarnation);
                break;
            case 1:
                fake_env_fail(&fixture.fake, FAKE_ENV_NET_SEND, nk_prng_between(&prng, 1, 3),
                              nk_prng_below(&prng, 2) == 0 ? NK_BUSY : NK_UNAVAILABLE);
                break;
            case 2:
            case 3:
                if (fixture.fake.frame_count > 0) {
                    static const enum nk_err errs[] = {NK_OK, NK_OK, NK_NOT_LEADER, NK_BUSY, NK_IO};
                    struct canned_reply canned_reply = {
                        .err = errs[nk_prng_below(&prng, NK_COUNT_OF(errs))],
                        .leader = nk_prng_below(&prng, 2) == 0 ? "n1" : "",
                    };
                    if (batches(&fixture) > 0) {
                        reply_to_last(&fixture, "n1", &canned_reply);
                    }
                }
                break;
            case 4:
                advance_silent(&fixture, nk_prng_below(&prng, 300));
                break;
            case 5:
                fixture.hosts[0].number += nk_prng_below(&prng, 2);
                heartbeat(&fixture, "n1");
                break;
            default:
                test_request[count] = nk_prng_below(&prng, 2) == 0
                                          ? get_request()
                                          : put_request(nk_prng_below(&prng, 2) == 0);
                if (nk_prng_below(&prng, 4) == 0) {
                    test_request[count].request.deadline_us =
                        fixture.fake.now_us + nk_prng_below(&prng, 400 * NK_US_PER_MS);
                }
                accept(&fixture, &test_request[count]);
                count++;
                tick(&fixture);
                break;
            }
        }
        gateway_dispatcher_stop(fixture.dispatcher);
        gateway_dispatcher_abort_all(fixture.dispatcher);
        for (size_t i = 0; i < count; i++) {
            cr_assert_eq(test_request[i].completions, 1, "seed %llu, request %zu",
                         (unsigned long long)seed, i);
            cr_assert_null(test_request[i].request.entry);
        }
        close_dispatcher(&fixture);
    }
}

/* One delivery of a request to a shardhost. */
struct delivery {
    uint64_t id;
    nk_peer to;

    /* Whether the shardhost replied that it did not execute the request. */
    bool rejected;
};

struct tracker {
    struct fixture fixture;
    struct delivery delivery[4096];
    size_t count;
    size_t frames_read;
};

/* Checks that no newly sent put may already have been executed by a shardhost. */
static void check_deliveries(struct tracker *tracker, uint64_t seed)
{
    struct fake_env *fake = &tracker->fixture.fake;
    for (; tracker->frames_read < fake->frame_count; tracker->frames_read++) {
        const struct fake_env_frame *frame = &fake->frames[tracker->frames_read];
        const batch_message *batch = (const batch_message *)fake_env_message(fake, frame);
        for (size_t i = 0; i < batch->n_requests; i++) {
            uint64_t id = batch->requests[i]->id;
            for (size_t k = 0; k < tracker->count; k++) {
                cr_assert(tracker->delivery[k].id != id || tracker->delivery[k].rejected,
                          "seed %llu: a write was delivered twice", (unsigned long long)seed);
            }
            cr_assert_lt(tracker->count, NK_COUNT_OF(tracker->delivery));
            tracker->delivery[tracker->count++] = (struct delivery){id, frame->to, false};
        }
    }
}

/* Replies to a randomly chosen delivery, if its connection is still open. */
static void reply_to_random(struct tracker *tracker, struct nk_prng *prng)
{
    static const enum nk_err errs[] = {NK_OK, NK_NOT_LEADER, NK_NOT_LEADER, NK_UNAVAILABLE};
    static const char *const leaders[] = {"", "n1", "n2", "n3"};
    if (tracker->count == 0) {
        return;
    }
    struct delivery *delivery = &tracker->delivery[nk_prng_below(prng, tracker->count)];
    const char *address = fake_env_address(&tracker->fixture.fake, delivery->to);
    if (address[0] == '\0' || delivery->rejected) {
        return;
    }
    struct canned_reply canned_reply = {.err = errs[nk_prng_below(prng, NK_COUNT_OF(errs))],
                                        .leader =
                                            leaders[nk_prng_below(prng, NK_COUNT_OF(leaders))]};
    delivery->rejected = canned_reply.err != NK_OK;
    reply_to_request(&tracker->fixture, address + strlen("fake://"), delivery->id, &canned_reply);
}

/* Injects random failures into three shardhosts and their links. */
Test(gateway_dispatcher, never_sends_a_non_idempotent_write_twice)
{
    static const char *const nodes[] = {"n1", "n2", "n3"};
    for (uint64_t seed = 1; seed <= 200; seed++) {
        struct nk_prng prng;
        nk_prng_init(&prng, seed);
        static struct tracker tracker;
        memset(&tracker, 0, sizeof tracker);
        struct fixture *fixture = &tracker.fixture;
        open_three(fixture);
        struct test_request test_request[100];
        size_t count = 0;
        while (count < NK_COUNT_OF(test_request)) {
            const char *node = nodes[nk_prng_below(&prng, NK_COUNT_OF(nodes))];
            struct host *host = &fixture->hosts[node[1] - '1'];
            switch (nk_prng_below(&prng, 12)) {
            case 0:
                announce_leader(fixture, node, nk_prng_below(&prng, 2) == 0);
                break;
            case 1:
                /* Simulate a lost frame half of the time. */
                host->number += nk_prng_below(&prng, 2);
                heartbeat(fixture, node);
                break;
            case 2:
                start_host(fixture, node, host->incarnation + 1);
                heartbeat(fixture, node);
                break;
            case 3:
                advance_silent(fixture, nk_prng_below(&prng, 200));
                break;
            case 4:
            case 5:
                heartbeat(fixture, node);
                break;
            case 6:
                fake_env_fail(&fixture->fake, FAKE_ENV_NET_SEND, nk_prng_between(&prng, 1, 3),
                              NK_UNAVAILABLE);
                break;
            case 7:
            case 8:
            case 9:
                reply_to_random(&tracker, &prng);
                break;
            default:
                test_request[count] = put_request(false);
                accept(fixture, &test_request[count]);
                count++;
                break;
            }
            tick(fixture);
            check_deliveries(&tracker, seed);
        }
        gateway_dispatcher_abort_all(fixture->dispatcher);
        for (size_t i = 0; i < count; i++) {
            cr_assert_eq(test_request[i].completions, 1, "seed %llu, request %zu",
                         (unsigned long long)seed, i);
        }
        close_dispatcher(fixture);
    }
}

Test(gateway_dispatcher, a_probe_waits_longer_only_on_a_congested_link)
{
    for (int congested = 0; congested <= 1; congested++) {
        struct fixture fixture;
        open_single(&fixture);
        rpc_of(&fixture)->stats.congestion_us = congested ? NK_US_PER_SEC : 0;
        rpc_of(&fixture)->congestion_end_us = UINT64_MAX;
        struct test_request probe = {
            .request = {.op = GATEWAY_OP_PROBE,
                        .deadline_us = fixture.fake.now_us + NK_US_PER_SEC}};
        dispatch(&fixture, &probe);
        advance(&fixture, 4999);
        cr_expect_eq(probe.completions, congested ? 0 : 1);
        advance(&fixture, 1);
        expect_completion(&probe, NK_EXPIRED, NOT_APPLIED);
        close_dispatcher(&fixture);
    }
}

/* ---- Relays ---- */

/* Advances the clock by 400 ms, during which only n1 is silent. Returns the connection of the last
 * relayed batch for n1, ignoring probes, or 0 if no such batch was sent. */
static nk_peer silence_leader(struct fixture *fixture)
{
    for (size_t i = 0; i < 4; i++) {
        heartbeat(fixture, "n2");
        heartbeat(fixture, "n3");
        advance_silent(fixture, 100);
    }
    nk_peer relayed = 0;
    for (size_t i = 0; i < fixture->fake.frame_count; i++) {
        const struct fake_env_frame *frame = &fixture->fake.frames[i];
        const batch_message *batch = (const void *)fake_env_message(&fixture->fake, frame);
        if (strcmp(batch->destination_node, "n1") == 0 && batch->probe == 0) {
            relayed = frame->to;
        }
    }
    return relayed;
}

/* Delivers a frame from n1 through a relay. The frame contains a reply to request `id`, unless `id`
 * is 0. */
static void deliver_relayed(struct fixture *fixture, nk_peer relayed, uint64_t number, uint64_t id)
{
    reply_message reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = id;
    reply_message *list[] = {&reply};
    replies_message message = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    message.incarnation = 7;
    message.number = number;
    message.replies = list;
    message.n_replies = id != 0 ? 1 : 0;
    uint32_t shard = nk_shard_of_key(nk_bytes_of_string("k"), SHARDS);
    message.led_shard = &shard;
    message.led_term = &fixture->term;
    message.n_led_shard = message.n_led_term = number == 1 ? 1 : 0;
    struct nk_buf packed = {0};
    nk_pack(&message.base, &packed);
    cr_expect(gateway_dispatcher_receive(fixture->dispatcher, relayed, nk_buf_bytes(&packed),
                                         fixture->fake.now_us));
    nk_buf_deinit(&packed);
}

static void set_round_trip(struct fixture *fixture, const char *node_id, uint64_t span_ms)
{
    uint32_t node = gateway_router_find(gateway_dispatcher_router(fixture->dispatcher), node_id);
    struct nk_round_trip *round_trip = &rpc_of(fixture)->targets[node]->direct.round_trip;
    *round_trip = (struct nk_round_trip){0};
    nk_round_trip_add(round_trip, span_ms * NK_US_PER_MS, fixture->fake.now_us, NK_US_PER_SEC);
}

/* Sets the round-trip time of a node, and then advances the time with all nodes responding. */
static void hold_round_trip(struct fixture *fixture, const char *node_id, uint64_t round_trip_ms,
                            uint64_t span_ms)
{
    set_round_trip(fixture, node_id, round_trip_ms);
    for (uint64_t passed_ms = 0; passed_ms < span_ms; passed_ms += 200) {
        advance(fixture, 200);
    }
}

Test(gateway_dispatcher, nodes_that_are_slow_in_turn_cause_no_standby_links)
{
    struct fixture fixture;
    open_three(&fixture);
    const struct nk_rpc_client *rpc = rpc_of(&fixture);
    for (int round = 0; round < 4; round++) {
        const char *slow = round % 2 == 0 ? "n1" : "n2";
        hold_round_trip(&fixture, slow, 100, NK_RPC_STANDBY_DELAY_MS / 2);
        for (size_t i = 0; i < rpc->target_count; i++) {
            cr_expect_eq(rpc->targets[i]->relayed.peer, 0);
        }
        set_round_trip(&fixture, slow, 1);
    }
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, standby_links_return_when_the_distant_node_recovers)
{
    struct fixture fixture;
    open_three(&fixture);
    hold_round_trip(&fixture, "n1", 100, NK_RPC_STANDBY_DELAY_MS);
    (void)silence_leader(&fixture);
    (void)silence_leader(&fixture);
    cr_assert_not(rpc_of(&fixture)->keeps_standby_links);
    heartbeat(&fixture, "n1");
    advance(&fixture, 200);
    cr_expect(rpc_of(&fixture)->keeps_standby_links);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, the_latency_of_a_previous_address_causes_no_standby_links)
{
    struct fixture fixture;
    open_three(&fixture);
    hold_round_trip(&fixture, "n1", 100, NK_RPC_STANDBY_DELAY_MS);
    uint32_t node = gateway_router_find(gateway_dispatcher_router(fixture.dispatcher), "n1");
    const struct nk_rpc_endpoint moved = {.node_id = "n1", .address = "tcp://192.0.2.1:1"};
    cr_assert_neq(rpc_of(&fixture)->targets[node]->distant_since_us, 0);
    nk_rpc_set_target(rpc_of(&fixture), node, &moved, fixture.fake.now_us);
    cr_expect_eq(rpc_of(&fixture)->targets[node]->distant_since_us, 0);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, standby_link_takes_over_only_after_a_new_probe)
{
    for (int probe_succeeds = 0; probe_succeeds <= 1; probe_succeeds++) {
        struct fixture fixture;
        open_three(&fixture);
        hold_round_trip(&fixture, "n1", 100, NK_RPC_STANDBY_DELAY_MS);
        uint32_t node = gateway_router_find(gateway_dispatcher_router(fixture.dispatcher), "n1");
        struct nk_rpc_target *target = rpc_of(&fixture)->targets[node];
        struct nk_rpc_link *relayed = &target->relayed;
        advance(&fixture, 200);
        advance(&fixture, 200);
        nk_peer standby = relayed->peer;
        cr_assert_str_eq(fake_env_address(&fixture.fake, standby), "fake://n2");

        /* The response belongs to a probe that was sent either before or after responses on the
         * direct link became overdue. */
        replies_message response = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
        response.incarnation = 7;
        response.probe = relayed->probe_sent_us;
        cr_expect_eq(silence_leader(&fixture), 0);
        response.probe = probe_succeeds ? relayed->probe_sent_us : response.probe;
        nk_rpc_link_receive_probe(rpc_of(&fixture), relayed, &response, fixture.fake.now_us);
        cr_expect_eq(nk_rpc_route(target), &target->direct);

        cr_expect_eq(silence_leader(&fixture), standby);
        cr_expect_eq(nk_rpc_route(target), probe_succeeds ? relayed : NULL);
        close_dispatcher(&fixture);
    }
}

/* Only the first ping on a relayed link is padded, so a link that has sent one must not be kept
 * as a standby link. */
Test(gateway_dispatcher, a_pinged_relay_is_replaced_when_the_direct_link_recovers)
{
    struct fixture fixture;
    open_three(&fixture);
    hold_round_trip(&fixture, "n2", 100, NK_RPC_STANDBY_DELAY_MS);
    uint32_t node = gateway_router_find(gateway_dispatcher_router(fixture.dispatcher), "n1");
    struct nk_rpc_target *target = rpc_of(&fixture)->targets[node];
    nk_peer pinged = silence_leader(&fixture);
    cr_assert_neq(pinged, 0);
    cr_assert_eq(target->relayed.peer, pinged);

    heartbeat(&fixture, "n1");
    advance(&fixture, 200);
    cr_assert_eq(nk_rpc_route(target), &target->direct);
    cr_expect_neq(target->relayed.peer, pinged);
    cr_expect(nk_rpc_link_is_standby(&target->relayed));
    cr_expect_eq(target->relayed.sent_batch, 0);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, a_write_stays_on_its_link_when_the_route_changes)
{
    struct fixture fixture;
    open_three(&fixture);
    struct test_request direct_write = put_request(false);
    dispatch(&fixture, &direct_write);
    uint64_t direct_id = last_batch(&fixture)->requests[0]->id;

    /* The first write may have been applied, so only the second one goes through the relay. */
    nk_peer relayed = silence_leader(&fixture);
    cr_assert_str_eq(fake_env_address(&fixture.fake, relayed), "fake://n2");
    deliver_relayed(&fixture, relayed, 1, 0);
    struct test_request relayed_write = put_request(false);
    dispatch(&fixture, &relayed_write);
    cr_expect_eq(batches(&fixture), 2);
    cr_expect_eq(fixture.batch_to, relayed);
    cr_expect_eq(last_batch(&fixture)->n_requests, 1);
    uint64_t relayed_id = last_batch(&fixture)->requests[0]->id;

    /* The direct link recovers and is used for new requests. The relayed link stays open until its
     * outstanding reply arrives. */
    reply_to_request(&fixture, "n1", direct_id, &(struct canned_reply){.err = NK_OK});
    expect_completion(&direct_write, NK_OK, "");
    struct test_request read = get_request();
    accept(&fixture, &read);
    advance_silent(&fixture, 200);
    cr_expect_str_eq(last_target(&fixture), "fake://n1");
    deliver_relayed(&fixture, relayed, 2, relayed_id);
    expect_completion(&relayed_write, NK_OK, "");
    heartbeat(&fixture, "n1");
    advance_silent(&fixture, 200);
    cr_expect_str_eq(fake_env_address(&fixture.fake, relayed), "");
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, does_not_resend_a_write_lost_by_a_relay)
{
    struct fixture fixture;
    open_three(&fixture);
    nk_peer relayed = silence_leader(&fixture);
    deliver_relayed(&fixture, relayed, 1, 0);
    struct test_request write = put_request(false);
    dispatch(&fixture, &write);

    /* The relay has opened a new connection to n1, so the frame numbers restart at 1. */
    deliver_relayed(&fixture, relayed, 1, 0);
    tick(&fixture);
    expect_completion(&write, NK_TIMEOUT, LOST);
    cr_expect_eq(batches(&fixture), 1);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, only_the_default_deadline_grows_with_the_round_trip_time)
{
    static const struct {
        uint64_t round_trip_ms;
        uint64_t client_timeout_ms;
        uint32_t timeout_ms;
    } cases[] = {{0, 0, 5000}, {10, 0, 5000}, {500, 0, 12840}, {500, 2000, 2000}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct fixture fixture;
        open_three(&fixture);
        set_round_trip(&fixture, "n3", cases[i].round_trip_ms);
        advance(&fixture, 200);
        struct test_request write = put_request(false);
        write.request.deadline_us =
            cases[i].client_timeout_ms == 0
                ? UINT64_MAX
                : fixture.fake.now_us + cases[i].client_timeout_ms * NK_US_PER_MS;
        dispatch(&fixture, &write);
        cr_expect_eq(last_batch(&fixture)->requests[0]->timeout_ms, cases[i].timeout_ms, "case %zu",
                     i);
        close_dispatcher(&fixture);
    }
}

/* Replies to the last request that its response of 100,000 bytes was withheld. */
static void reply_withheld(struct fixture *fixture, enum nk_err err)
{
    reply_message reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply_message *list[] = {&reply};
    reply.id = last_batch(fixture)->requests[0]->id;
    reply.err = (uint32_t)err;
    reply.withheld_bytes = 100000;
    replies_message replies = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    replies.replies = list;
    replies.n_replies = 1;
    deliver_replies(fixture, "n1", &replies);
}

/* Sends a get whose client has filled the budget with an unread response. Returns that charge. */
static struct nk_charge *withhold_get(struct fixture *fixture, struct test_request *get)
{
    *get = charged_to(&fixture->connection, *get);
    struct nk_charge *charge = test_connection_fill(&fixture->connection, 64 * NK_KIB);
    dispatch(fixture, get);
    cr_expect_eq(last_batch(fixture)->requests[0]->response_bytes_max,
                 GATEWAY_SMALL_RESPONSE_BYTES);
    reply_withheld(fixture, NK_RESPONSE_FULL);
    advance(fixture, 100);
    cr_expect_eq(batches(fixture), 1);
    cr_expect_eq(get->completions, 0);
    return charge;
}

static void release_charge(struct fixture *fixture, struct nk_charge *charge)
{
    nk_charge_close(charge);
    tick(fixture);
}

static size_t used_bytes(const struct fixture *fixture)
{
    return budget_used_bytes(fixture->fake.context.budget);
}

Test(gateway_dispatcher, a_read_reserves_its_largest_response_only_while_its_shard_is_available)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = charged_to(&fixture.connection, get_request());
    dispatch(&fixture, &get);
    size_t limit = last_batch(&fixture)->requests[0]->response_bytes_max;
    cr_expect_gt(limit, NK_VALUE_BYTES_MAX);
    cr_expect_eq(used_bytes(&fixture), GATEWAY_REQUEST_BYTES + limit);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.err = NK_NOT_LEADER});
    cr_expect_eq(used_bytes(&fixture), GATEWAY_REQUEST_BYTES);
    gateway_dispatcher_abort_all(fixture.dispatcher);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, a_canceled_or_reclaimed_read_stops_waiting_for_memory)
{
    for (int is_reclaimed = 0; is_reclaimed < 2; is_reclaimed++) {
        struct fixture fixture;
        open_single(&fixture);
        struct test_request get = get_request();
        struct nk_charge *charge = withhold_get(&fixture, &get);
        if (is_reclaimed) {
            nk_charge_reclaim(get.request.charge, "test");
        } else {
            gateway_dispatcher_cancel(fixture.dispatcher, &get.request);
        }
        release_charge(&fixture, charge);
        cr_expect_eq(batches(&fixture), 1);
        cr_expect_eq(used_bytes(&fixture), is_reclaimed ? 0 : GATEWAY_REQUEST_BYTES);
        gateway_dispatcher_cancel(fixture.dispatcher, &get.request);
        close_dispatcher(&fixture);
    }
}

Test(gateway_dispatcher, a_withheld_read_is_repeated_when_both_processes_have_memory)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = get_request();
    struct nk_charge *charge = withhold_get(&fixture, &get);
    uint64_t wakes = fixture.fake.wakes;
    release_charge(&fixture, charge);
    cr_expect_eq(fixture.fake.wakes, wakes + 1);
    cr_expect_eq(get.request.memory_wait_us, 100 * NK_US_PER_MS);
    cr_expect_geq(used_bytes(&fixture), GATEWAY_REQUEST_BYTES + 100000);
    cr_expect_eq(batches(&fixture), 2);
    cr_expect_geq(last_batch(&fixture)->requests[0]->response_bytes_max, 100000);

    reply_withheld(&fixture, NK_BUSY);
    tick(&fixture);
    cr_expect_eq(batches(&fixture), 2);
    advance(&fixture, 10);
    cr_expect_eq(batches(&fixture), 3);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "value"});
    cr_expect_str_eq(get.response, "value");
    cr_expect_eq(used_bytes(&fixture), GATEWAY_REQUEST_BYTES);
    close_dispatcher(&fixture);
}

/* A read is sent twice on one link if that link has been silent for a moment. */
Test(gateway_dispatcher, a_read_ignores_that_an_earlier_attempt_was_withheld)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = get_request();
    release_charge(&fixture, withhold_get(&fixture, &get));
    reply_withheld(&fixture, NK_RESPONSE_FULL);
    cr_expect_eq(get.completions, 0);
    reply_to_last(&fixture, "n1", &(struct canned_reply){.response = "value"});
    cr_expect_str_eq(get.response, "value");
    cr_expect_eq(batches(&fixture), 2);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, reads_are_repeated_in_the_order_in_which_they_were_withheld)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request first = get_request();
    struct test_request second = charged_to(&fixture.connection, get_request());
    struct nk_charge *charge = withhold_get(&fixture, &first);
    uint64_t first_id = last_batch(&fixture)->requests[0]->id;
    dispatch(&fixture, &second);
    reply_withheld(&fixture, NK_RESPONSE_FULL);
    release_charge(&fixture, charge);
    cr_assert_eq(last_batch(&fixture)->n_requests, 2);
    cr_expect_eq(last_batch(&fixture)->requests[0]->id, first_id);
    gateway_dispatcher_abort_all(fixture.dispatcher);
    close_dispatcher(&fixture);
}

static void ignore_completion(struct gateway_request *)
{
}

Test(gateway_dispatcher, a_small_scan_does_not_wait_behind_the_large_reads_of_its_connection)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = get_request();
    struct nk_charge *charge = withhold_get(&fixture, &get);
    struct gateway_request parent = {.charge = test_connection_charge(&fixture.connection, 0)};
    struct gateway_internal_request scan = {
        .request = {.op = GATEWAY_OP_SCAN_SHARDS,
                    .deadline_us = fixture.fake.now_us + NK_US_PER_SEC,
                    .done = ignore_completion},
        .parent = &parent,
        .destination = GATEWAY_TO_SHARD,
    };
    gateway_dispatcher_submit(fixture.dispatcher, &scan, fixture.fake.now_us);
    tick(&fixture);
    cr_assert_eq(batches(&fixture), 2);
    cr_expect_eq(last_batch(&fixture)->requests[0]->response_bytes_max,
                 GATEWAY_SMALL_RESPONSE_BYTES);
    gateway_dispatcher_abort_all(fixture.dispatcher);
    release_charge(&fixture, charge);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, a_read_that_waits_for_memory_until_its_deadline_is_overloaded)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = get_request();
    get.request.deadline_us = fixture.fake.now_us + 200 * NK_US_PER_MS;
    struct nk_charge *charge = withhold_get(&fixture, &get);
    advance(&fixture, 100);
    cr_expect_eq(get.completions, 1);
    cr_expect_eq(get.request.err, NK_BUSY);
    release_charge(&fixture, charge);
    close_dispatcher(&fixture);
}

Test(gateway_dispatcher, a_read_that_waits_for_memory_fails_at_shutdown)
{
    struct fixture fixture;
    open_single(&fixture);
    struct test_request get = get_request();
    struct nk_charge *charge = withhold_get(&fixture, &get);
    gateway_dispatcher_stop(fixture.dispatcher);
    cr_expect_eq(get.request.err, NK_UNAVAILABLE);
    release_charge(&fixture, charge);
    close_dispatcher(&fixture);
}
