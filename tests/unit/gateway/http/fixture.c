#include "tests/unit/gateway/http/fixture.h"

#include <criterion/criterion.h>
#include <stdio.h>
#include <strings.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "proto/norikv/internal/v1/gossip.pb-c.h"
#include "services/gateway/http/http.h"

#define GOSSIP_PUBLISHER      500
#define SHARDHOST_INCARNATION 600

static void tick(struct fixture *fixture)
{
    (void)gateway_role_ops.tick(fixture->gateway);
}

/* Delivers a frame from the shardhost. */
static void deliver_replies(struct fixture *fixture, Norikv__Internal__V1__ShardReplies *message)
{
    message->incarnation = SHARDHOST_INCARNATION;
    message->number = ++fixture->shardhost_number;
    fake_env_deliver(&gateway_role_ops, fixture->gateway, fixture->shardhost,
                     NK_FRAME_SHARD_REPLIES, &message->base);
    tick(fixture);
}

static nk_peer link_to(const struct fixture *fixture, const char *address)
{
    nk_peer link = fake_env_link(&fixture->fake, address);
    cr_assert_neq(link, 0, "no link to %s", address);
    return link;
}

void fixture_open(struct fixture *fixture)
{
    memset(fixture, 0, sizeof *fixture);
    fake_env_open(&fixture->fake);
    void *role = NULL;
    char memory[256];
    struct nk_text reason;
    nk_text_init(&reason, memory, sizeof memory);
    enum nk_err err = gateway_role_ops.init(&fixture->fake.context, &role, &reason);
    cr_assert_eq(err, NK_OK, "%s", memory);
    fixture->gateway = role;
    fixture->handler = gateway_http_handler(fixture->gateway);
    tick(fixture);
}

void fixture_join(struct fixture *fixture)
{
    char address[NK_PATH_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, address, sizeof address);
    nk_service_bus_address("gossip", &text);
    nk_peer gossip = link_to(fixture, address);

    Norikv__Internal__V1__Registered registered = NORIKV__INTERNAL__V1__REGISTERED__INIT;
    registered.incarnation = fixture->fake.context.incarnation;
    registered.lease_ms = 60000;
    registered.publish_address = (char *)"fake://published";
    registered.publisher = GOSSIP_PUBLISHER;
    registered.sequence = 1;
    fake_env_deliver(&gateway_role_ops, fixture->gateway, gossip, NK_FRAME_REGISTERED,
                     &registered.base);

    Norikv__Internal__V1__Member member = NORIKV__INTERNAL__V1__MEMBER__INIT;
    member.node_id = (char *)"n1";
    member.role = (char *)"shardhost";
    member.incarnation = SHARDHOST_INCARNATION;
    member.bus_address = (char *)"fake://shardhost";
    member.http_address = (char *)"127.0.0.1:8180";
    member.state = NORIKV__INTERNAL__V1__MEMBER_STATE__MEMBER_STATE_ALIVE;
    member.total_shards = fixture->fake.config.cluster.total_shards;
    uint8_t cluster_id[NK_CLUSTER_ID_BYTES] = {1};
    Norikv__Internal__V1__Member publisher = fake_env_gossip_member(GOSSIP_PUBLISHER, cluster_id);
    Norikv__Internal__V1__Member *members[] = {&publisher, &member};
    Norikv__Internal__V1__StateUpdate update = NORIKV__INTERNAL__V1__STATE_UPDATE__INIT;
    update.publisher = GOSSIP_PUBLISHER;
    update.sequence = 1;
    update.epoch = 77;
    update.snapshot = true;
    update.members = members;
    update.n_members = NK_COUNT_OF(members);
    fake_env_deliver(&gateway_role_ops, fixture->gateway, gossip, NK_FRAME_STATE_UPDATE,
                     &update.base);
    tick(fixture);
    fixture->shardhost = link_to(fixture, "fake://shardhost");
    Norikv__Internal__V1__ShardReplies ping = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    deliver_replies(fixture, &ping);
}

void fixture_close(struct fixture *fixture)
{
    void *role = fixture->gateway;
    gateway_role_ops.deinit(&role);
    fake_env_close(&fixture->fake);
}

/* ---- The client ---- */

static struct nk_bytes exchange_header(struct nk_http_exchange *exchange, const char *name,
                                       size_t *out_count)
{
    struct test_call *test_call = (struct test_call *)exchange;
    struct nk_bytes first = {NULL, 0};
    *out_count = 0;
    for (size_t i = 0; test_call->headers != NULL && test_call->headers[i] != NULL; i += 2) {
        if (strcasecmp(test_call->headers[i], name) == 0) {
            first = *out_count == 0 ? nk_bytes_of_string(test_call->headers[i + 1]) : first;
            ++*out_count;
        }
    }
    return first;
}

static void exchange_join_headers(struct nk_http_exchange *exchange, const char *name,
                                  struct nk_buf *out)
{
    const char *const *headers = ((struct test_call *)exchange)->headers;
    for (size_t i = 0; headers != NULL && headers[i] != NULL; i += 2) {
        if (strcasecmp(headers[i], name) == 0) {
            nk_buf_append_string(out, out->size > 0 ? "," : "");
            nk_buf_append_string(out, headers[i + 1]);
        }
    }
}

static void record_response(struct test_call *test_call, unsigned status, const char *type,
                            const struct nk_http_field *fields, size_t field_count)
{
    size_t size = 0;
    test_call->response_count++;
    test_call->status = status;
    (void)snprintf(test_call->type, sizeof test_call->type, "%s", type != NULL ? type : "");
    for (size_t i = 0; i < field_count; i++) {
        size += (size_t)snprintf(test_call->fields + size, sizeof test_call->fields - size,
                                 "%s: %s\n", fields[i].name, fields[i].value);
        NK_ASSERT(size < sizeof test_call->fields);
    }
}

static void exchange_respond(struct nk_http_exchange *exchange,
                             const struct nk_http_response *response)
{
    struct test_call *test_call = (struct test_call *)exchange;
    record_response(test_call, response->status, response->content_type, response->fields,
                    response->field_count);
    nk_buf_append(&test_call->body, response->body);
}

static void exchange_respond_error(struct nk_http_exchange *exchange, unsigned status,
                                   const char *code, const char *message,
                                   const struct nk_http_field *fields, size_t field_count)
{
    struct test_call *test_call = (struct test_call *)exchange;
    record_response(test_call, status, "error", fields, field_count);
    nk_buf_append_string(&test_call->body, code);
    nk_buf_append_string(&test_call->body, ": ");
    nk_buf_append_string(&test_call->body, message);
}

static void ignore_stream_call(struct nk_http_stream *)
{
}

static struct nk_http_stream *exchange_respond_stream(struct nk_http_exchange *exchange,
                                                      const struct nk_http_response *response,
                                                      const struct nk_http_stream_source *source)
{
    static struct nk_http_stream stream = {ignore_stream_call, ignore_stream_call};
    exchange_respond(exchange, response);
    ((struct test_call *)exchange)->source = *source;
    return &stream;
}

static const struct nk_http_exchange_ops exchange_ops = {
    .header = exchange_header,
    .respond = exchange_respond,
    .respond_stream = exchange_respond_stream,
    .respond_error = exchange_respond_error,
    .join_headers = exchange_join_headers,
};

void fixture_send(struct fixture *fixture, struct test_call *test_call, const char *method,
                  const char *target, const char *const *headers, const char *body)
{
    /* The buffer is static, so only one request can be active at a time. */
    static char path[4096];
    memset(test_call, 0, sizeof *test_call);
    (void)snprintf(path, sizeof path, "%s", target);
    char *mark = strchr(path, '?');
    if (mark != NULL) {
        *mark = '\0';
    }
    test_call->exchange.ops = &exchange_ops;
    test_call->exchange.method = method;
    test_call->exchange.path = path;
    test_call->exchange.query = mark != NULL ? mark + 1 : "";
    test_call->headers = headers;
    const struct nk_http_handler *handler = &fixture->handler;
    cr_assert(handler->identify(handler->ctx, &test_call->exchange));
    test_call->is_route = handler->begin(handler->ctx, &test_call->exchange, &test_call->body_max);
    if (test_call->is_route && test_call->response_count == 0) {
        test_call->exchange.body = nk_bytes_of_string(body);
        handler->request(handler->ctx, &test_call->exchange);
        tick(fixture);
    }

    /* NUL-terminate the body so that tests can treat it as a string. */
    nk_buf_append_u8(&test_call->body, 0);
    test_call->body.size--;
}

void test_call_deinit(struct test_call *test_call)
{
    nk_buf_deinit(&test_call->body);
    nk_free(test_call->exchange.state);
    test_call->exchange.state = NULL;
}

/* ---- The shardhost ---- */

const Norikv__Internal__V1__ShardRequest *fixture_last_request(struct fixture *fixture)
{
    struct fake_env *fake = &fixture->fake;
    for (size_t i = fake->frame_count; i > 0; i--) {
        const struct fake_env_frame *frame = &fake->frames[i - 1];
        if (frame->type != NK_FRAME_SHARD_REQUESTS || frame->to != fixture->shardhost) {
            continue;
        }
        const Norikv__Internal__V1__ShardRequests *batch =
            (const Norikv__Internal__V1__ShardRequests *)fake_env_message(fake, frame);
        for (size_t j = batch->n_requests; j > 0; j--) {
            if (batch->requests[j - 1]->op != NORIKV__INTERNAL__V1__SHARD_OP__SHARD_OP_PROBE) {
                return batch->requests[j - 1];
            }
        }
    }
    return NULL;
}

void fixture_reply(struct fixture *fixture, enum nk_err err, const char *message,
                   struct nk_bytes response)
{
    const Norikv__Internal__V1__ShardRequest *request = fixture_last_request(fixture);
    cr_assert_not_null(request, "the shardhost received no request");
    Norikv__Internal__V1__ShardReply reply = NORIKV__INTERNAL__V1__SHARD_REPLY__INIT;
    reply.id = request->id;
    reply.err = (uint32_t)err;
    reply.message = (char *)(uintptr_t)message;
    reply.response.data = (uint8_t *)(uintptr_t)response.data;
    reply.response.len = response.size;
    Norikv__Internal__V1__ShardReply *replies[] = {&reply};
    Norikv__Internal__V1__ShardReplies batch = NORIKV__INTERNAL__V1__SHARD_REPLIES__INIT;
    batch.replies = replies;
    batch.n_replies = 1;
    deliver_replies(fixture, &batch);
}
