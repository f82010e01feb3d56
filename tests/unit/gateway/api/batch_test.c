/* Tests the deadlines, response limit, charges and routing of batches. The test acts as the
 * only shardhost. */

#include <criterion/criterion.h>

#include "common/base/hash.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/gateway/api/batch.h"
#include "services/gateway/request/status.h"
#include "tests/unit/fake_env/fake_env.h"
#include "tests/unit/gateway/connection.h"
#include "tests/unit/gateway/nodes.h"

TestSuite(gateway_batch, .timeout = 60);

#define SHARDS      ((uint32_t)64)
#define INCARNATION 7
#define SENT_MAX    (2 * NK_BATCH_OPS_MAX)

typedef Norikv__Internal__V1__ShardRequest shard_request;

struct fixture {
    struct fake_env fake;
    struct gateway_dispatcher *dispatcher;
    struct gateway_batches *batches;
    struct test_connection connection;
    uint64_t frame_number;

    /* The batch under test and its packed message. */
    struct gateway_request request;
    struct nk_buf message;
    size_t completions;

    /* The response, which is allocated in `arena`. */
    const Norikv__V1__BatchResponse *response;
    struct nk_arena arena;

    /* The requests and cancellations that the shardhost has received. */
    const shard_request *sent[SENT_MAX];
    size_t sent_count;
    size_t canceled_count;
    size_t frames_read;
};

static void record_completion(void *ctx, struct gateway_request *request)
{
    struct fixture *fixture = ctx;
    fixture->completions++;
    if (request->err == NK_OK) {
        cr_assert_leq(request->response.size, NK_RESPONSE_BYTES_MAX);
        fixture->response = (const void *)nk_unpack(&norikv__v1__batch_response__descriptor,
                                                    request->response, &fixture->arena);
        cr_assert_not_null(fixture->response);
    }
}

static void ignore_operation(void *, enum gateway_op, enum nk_err)
{
}

/* Delivers a frame that holds `reply`, or a heartbeat if it is NULL, and then runs a tick. */
static void deliver(struct fixture *fixture, Norikv__Internal__V1__ShardReply *reply)
{
    struct fake_env *fake = &fixture->fake;
    Norikv__Internal__V1__ShardReplies frame = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    frame.incarnation = INCARNATION;
    frame.number = ++fixture->frame_number;
    frame.replies = &reply;
    frame.n_replies = reply != NULL;
    struct nk_buf packed = {0};
    nk_pack(&frame.base, &packed);
    cr_assert(gateway_dispatcher_receive(fixture->dispatcher, fake_env_link(fake, "fake://n1"),
                                         nk_buf_bytes(&packed), fake->now_us));
    nk_buf_deinit(&packed);
    (void)gateway_dispatcher_tick(fixture->dispatcher, fake->now_us);
    for (; fixture->frames_read < fake->frame_count; fixture->frames_read++) {
        const Norikv__Internal__V1__ShardRequests *requests =
            (const void *)fake_env_message(fake, &fake->frames[fixture->frames_read]);
        fixture->canceled_count += requests->n_cancelled;
        for (size_t i = 0; i < requests->n_requests; i++) {
            cr_assert_lt(fixture->sent_count, SENT_MAX);
            fixture->sent[fixture->sent_count++] = requests->requests[i];
        }
    }
}

static void announce_cluster(struct fixture *fixture)
{
    struct nk_cluster *cluster = nodes_single(SHARDS);
    gateway_dispatcher_update_cluster(fixture->dispatcher, cluster, fixture->fake.now_us);
    nk_cluster_free(&cluster);
    deliver(fixture, NULL);
}

static void open_fixture(struct fixture *fixture)
{
    *fixture = (struct fixture){0};
    fake_env_open(&fixture->fake);
    test_connection_open(&fixture->connection, fixture->fake.context.budget, NK_USER_ID_ANONYMOUS);
    nk_arena_init(&fixture->arena, 64 * NK_KIB, 4 * NK_RESPONSE_BYTES_MAX);
    struct gateway_dispatcher_options dispatcher = {
        .env = &fixture->fake.env,
        .metrics = fixture->fake.context.metrics,
        .node_id = "n1",
        .timeouts = {NK_US_PER_SEC, 60 * NK_US_PER_SEC, 120 * NK_US_PER_SEC},
        .total_shards = SHARDS,
        .request_timeout_us = 5 * NK_US_PER_SEC,
        .budget = fixture->fake.context.budget,
    };
    gateway_dispatcher_open(&dispatcher, &fixture->dispatcher);
    struct gateway_batches_options batches = {
        .dispatcher = fixture->dispatcher,
        .limits = {NK_KEY_BYTES_MAX, NK_VALUE_BYTES_MAX},
        .operation_completed = ignore_operation,
        .completed = record_completion,
        .ctx = fixture,
    };
    gateway_batches_open(&batches, &fixture->batches);
    announce_cluster(fixture);
}

static void close_fixture(struct fixture *fixture)
{
    cr_expect_eq(gateway_dispatcher_inflight_count(fixture->dispatcher), 0);
    gateway_dispatcher_close(&fixture->dispatcher);
    gateway_batches_close(&fixture->batches);
    nk_buf_deinit(&fixture->message);
    nk_arena_deinit(&fixture->arena);
    test_connection_close(&fixture->connection);
    fake_env_close(&fixture->fake);
}

static void add_op(struct fixture *fixture, enum gateway_op kind, const char *key)
{
    Norikv__V1__GetRequest get = NORIKV__V1__GET_REQUEST__INIT;
    Norikv__V1__PutRequest put = NORIKV__V1__PUT_REQUEST__INIT;
    get.key = put.key = (ProtobufCBinaryData){strlen(key), (uint8_t *)(uintptr_t)key};
    Norikv__V1__Op op = NORIKV__V1__OP__INIT;
    if (kind == GATEWAY_OP_GET) {
        op.op_case = NORIKV__V1__OP__OP_GET;
        op.get = &get;
    } else {
        op.op_case = NORIKV__V1__OP__OP_PUT;
        op.put = &put;
    }
    Norikv__V1__Op *ops[] = {&op};
    Norikv__V1__BatchRequest part = NORIKV__V1__BATCH_REQUEST__INIT;
    part.ops = ops;
    part.n_ops = 1;
    nk_pack(&part.base, &fixture->message);
}

static void submit(struct fixture *fixture, uint64_t deadline_us)
{
    fixture->request =
        (struct gateway_request){.op = GATEWAY_OP_BATCH,
                                 .message = nk_buf_bytes(&fixture->message),
                                 .deadline_us = deadline_us,
                                 .charge = test_connection_charge(&fixture->connection, 0)};
    gateway_batches_accept(fixture->batches, &fixture->request, fixture->fake.now_us);
    deliver(fixture, NULL);
}

/* Replies like a shardhost that has found a value of `value_bytes`, which may be 0 for a put.
 * Returns the size of the response that it sent. */
static size_t reply_to(struct fixture *fixture, size_t index, size_t value_bytes)
{
    static uint8_t zeros[NK_VALUE_BYTES_MAX];
    Norikv__V1__GetResponse response = NORIKV__V1__GET_RESPONSE__INIT;
    response.value = (ProtobufCBinaryData){value_bytes, zeros};
    size_t size = protobuf_c_message_get_packed_size(&response.base);
    const shard_request *request = fixture->sent[index];
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = request->id;
    struct nk_buf packed = {0};
    if (request->response_bytes_max != 0 && size > request->response_bytes_max) {
        reply.err = NK_RESPONSE_FULL;
        reply.withheld_bytes = (uint32_t)size;
    } else {
        nk_pack(&response.base, &packed);
        reply.response = (ProtobufCBinaryData){packed.size, packed.data};
    }
    deliver(fixture, &reply);
    nk_buf_deinit(&packed);
    return reply.response.len;
}

static void expect_result(const struct fixture *fixture, size_t index, enum nk_err err)
{
    cr_assert_eq(fixture->completions, 1);
    cr_assert_not_null(fixture->response, "%s", fixture->request.text);
    const Norikv__V1__OpResult *result = fixture->response->results[index];
    const struct gateway_status *status = gateway_status_of(err);
    cr_expect_eq(result->code, status->grpc, "result %zu: %s", index, result->message);
    cr_expect(strncmp(result->message, status->prefix, strlen(status->prefix)) == 0, "%s",
              result->message);
}

Test(gateway_batch, responds_before_the_deadline_if_a_shard_does_not_reply)
{
    struct fixture fixture;
    open_fixture(&fixture);
    add_op(&fixture, GATEWAY_OP_PUT, "a");
    add_op(&fixture, GATEWAY_OP_GET, "b");
    add_op(&fixture, GATEWAY_OP_PUT, "c");
    submit(&fixture, fixture.fake.now_us + NK_US_PER_SEC);
    (void)reply_to(&fixture, 2, 0);
    fake_env_advance(&fixture.fake, 800);
    deliver(&fixture, NULL);
    cr_expect_eq(fixture.completions, 0);
    fake_env_advance(&fixture.fake, 100);
    deliver(&fixture, NULL);
    expect_result(&fixture, 0, NK_TIMEOUT);
    expect_result(&fixture, 1, NK_EXPIRED);
    expect_result(&fixture, 2, NK_OK);
    cr_expect_eq(fixture.response->failed_count, 2);
    close_fixture(&fixture);
}

Test(gateway_batch, cancellation_reaches_the_shardhost)
{
    struct fixture fixture;
    open_fixture(&fixture);
    add_op(&fixture, GATEWAY_OP_PUT, "a");
    add_op(&fixture, GATEWAY_OP_GET, "b");
    add_op(&fixture, GATEWAY_OP_GET, "c");
    submit(&fixture, UINT64_MAX);
    (void)reply_to(&fixture, 1, 10);
    gateway_batches_cancel(fixture.batches, &fixture.request);

    /* A late reply is ignored. */
    (void)reply_to(&fixture, 2, 10);
    cr_expect_eq(fixture.canceled_count, 2);
    cr_expect_eq(fixture.completions, 0);
    close_fixture(&fixture);
}

Test(gateway_batch, receives_at_most_twice_the_response_limit_whatever_the_size_of_the_values)
{
    static const size_t sizes[] = {0, 3000, 3900, 4200, 64 * NK_KIB, NK_VALUE_BYTES_MAX};
    for (size_t i = 0; i < NK_COUNT_OF(sizes); i++) {
        struct fixture fixture;
        open_fixture(&fixture);
        for (size_t op = 0; op < NK_BATCH_OPS_MAX; op++) {
            add_op(&fixture, GATEWAY_OP_GET, "key");
        }
        submit(&fixture, UINT64_MAX);
        size_t received = 0;
        for (size_t next = 0; next < fixture.sent_count; next++) {
            received += reply_to(&fixture, next, sizes[i]);
        }
        cr_expect_leq(received, 2 * NK_RESPONSE_BYTES_MAX);
        expect_result(&fixture, 0, NK_OK);
        bool all_fit = sizes[i] <= 3900;
        expect_result(&fixture, NK_BATCH_OPS_MAX - 1, all_fit ? NK_OK : NK_RESPONSE_FULL);
        size_t returned = (NK_BATCH_OPS_MAX - fixture.response->failed_count) * sizes[i];
        cr_expect(all_fit || returned >= 3 * NK_MIB, "%zu bytes were returned", returned);
        close_fixture(&fixture);
    }
}

Test(gateway_batch, repeats_a_get_whose_value_has_grown)
{
    struct fixture fixture;
    open_fixture(&fixture);
    for (size_t op = 0; op < 100; op++) {
        add_op(&fixture, GATEWAY_OP_GET, "key");
    }
    submit(&fixture, UINT64_MAX);
    cr_expect_eq(reply_to(&fixture, 0, 100 * NK_KIB), 0);
    cr_expect_eq(reply_to(&fixture, 100, 200 * NK_KIB), 0);
    for (size_t next = 1; next < 100; next++) {
        (void)reply_to(&fixture, next, 1);
    }
    (void)reply_to(&fixture, 101, 200 * NK_KIB);
    expect_result(&fixture, 0, NK_OK);
    cr_expect_eq(fixture.response->results[0]->get->value.len, 200 * NK_KIB);
    close_fixture(&fixture);
}

Test(gateway_batch, a_full_budget_rejects_batches_and_delays_values_but_not_writes)
{
    struct fixture fixture;
    open_fixture(&fixture);
    struct nk_charge *unread = test_connection_fill(&fixture.connection, 64 * NK_KIB);
    for (size_t op = 0; op < 500; op++) {
        add_op(&fixture, GATEWAY_OP_GET, "a");
    }
    submit(&fixture, UINT64_MAX);
    cr_expect_eq(fixture.request.err, NK_BUSY);
    cr_expect_eq(fixture.sent_count, 0);

    fixture.completions = 0;
    nk_buf_clear(&fixture.message);
    add_op(&fixture, GATEWAY_OP_GET, "a");
    add_op(&fixture, GATEWAY_OP_GET, "b");
    add_op(&fixture, GATEWAY_OP_PUT, "c");
    submit(&fixture, UINT64_MAX);
    cr_expect_eq(reply_to(&fixture, 0, 64 * NK_KIB), 0);
    cr_expect_eq(reply_to(&fixture, 1, 64 * NK_KIB), 0);
    (void)reply_to(&fixture, 2, 0);
    cr_assert_eq(fixture.sent_count, 3);

    /* One reservation serves both gets, and is replaced by the results at the end. */
    nk_charge_close(unread);
    deliver(&fixture, NULL);
    cr_assert_eq(fixture.sent_count, 5);
    cr_expect_geq(budget_used_bytes(fixture.fake.context.budget), 2 * NK_VALUE_BYTES_MAX);
    for (size_t op = 0; op < 2; op++) {
        (void)reply_to(&fixture, 3 + op, 64 * NK_KIB);
    }
    for (size_t op = 0; op < 3; op++) {
        expect_result(&fixture, op, NK_OK);
    }
    size_t used_bytes = budget_used_bytes(fixture.fake.context.budget);
    cr_expect(used_bytes > 128 * NK_KIB && used_bytes < 130 * NK_KIB, "%zu bytes", used_bytes);
    close_fixture(&fixture);
}

Test(gateway_batch, completed_operations_release_their_memory)
{
    struct fixture fixture;
    open_fixture(&fixture);

    /* The batch does not speculate, because more than half of the budget is in use. */
    (void)test_connection_fill(&fixture.connection, NK_MIB);
    size_t other_bytes = budget_used_bytes(fixture.fake.context.budget);
    for (size_t op = 0; op < 100; op++) {
        add_op(&fixture, GATEWAY_OP_GET, "a");
    }
    submit(&fixture, UINT64_MAX);
    size_t initial_bytes = budget_used_bytes(fixture.fake.context.budget) - other_bytes;
    for (size_t op = 1; op < 100; op++) {
        (void)reply_to(&fixture, op, 1);
    }
    cr_expect_lt(budget_used_bytes(fixture.fake.context.budget) - other_bytes, initial_bytes / 10);
    gateway_batches_cancel(fixture.batches, &fixture.request);
    close_fixture(&fixture);
}

Test(gateway_batch, routes_a_tagged_key_by_its_tag)
{
    struct fixture fixture;
    open_fixture(&fixture);
    add_op(&fixture, GATEWAY_OP_PUT, "cart/{42}/items");
    submit(&fixture, UINT64_MAX);
    cr_assert_eq(fixture.sent_count, 1);
    cr_expect_eq(fixture.sent[0]->shard, nk_shard_of_key(nk_bytes_of_string("42"), SHARDS));
    gateway_dispatcher_abort_all(fixture.dispatcher);
    expect_result(&fixture, 0, NK_TIMEOUT);
    close_fixture(&fixture);
}
