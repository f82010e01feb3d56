#include "services/gateway/http/json_call.h"

#include "common/base/units.h"
#include "common/env/http.h"
#include "common/observe/observe.h"
#include "proto/frame.h"
#include "proto/norikv/v1/kv.pb-c.h"

#include "services/gateway/http/call.h"
#include "services/gateway/http/usage_metrics.h"

#define ARENA_CHUNK_BYTES ((size_t)(64 * NK_KIB))

/* This is enough for the values of the largest response and the structs of its items. */
#define ARENA_BYTES_MAX   (4 * NK_RESPONSE_BYTES_MAX)

struct json_call {
    struct http_call base;
    const struct http_json_route *route;
    unsigned json_flags;

    /* The packed request until the gateway completes it, and then the packed response. */
    struct nk_buf message;
};

static unsigned status_of(const ProtobufCMessage *response)
{
    bool failed = response->descriptor == &norikv__v1__txn_response__descriptor &&
                  !((const Norikv__V1__TxnResponse *)response)->succeeded;
    return failed ? 412 : 200;
}

static void respond_with_metrics(struct nk_http_exchange *exchange, const Norikv__V1__Usage *usage)
{
    struct nk_buf body = {0};
    http_usage_metrics_write(usage, &body);
    const struct nk_http_response response = {
        .status = 200,
        .content_type = nk_metrics_content_type(NK_METRICS_TEXT),
        .fields = &(struct nk_http_field){"Cache-Control", "no-store"},
        .field_count = 1,
        .body = nk_buf_bytes(&body),
    };
    exchange->ops->respond(exchange, &response);
    nk_buf_deinit(&body);
}

/* Runs on the HTTP thread. */
static void encode_response(struct nk_http_exchange *exchange)
{
    struct json_call *call = exchange->state;
    if (!nk_charge_grow(exchange->charge, 0)) {
        nk_buf_deinit(&call->message);
        http_call_respond_error(exchange, NK_BUSY, "OVERLOADED: " GATEWAY_RECLAIMED_TEXT);
        return;
    }
    struct nk_arena arena;

    /* The usage has many small messages, but the gateway itself has built it within its budget. */
    nk_arena_init(&arena, ARENA_CHUNK_BYTES,
                  call->route->op == GATEWAY_OP_GET_USAGE ? 0 : ARENA_BYTES_MAX);
    const ProtobufCMessage *response =
        nk_unpack(call->route->response_type, nk_buf_bytes(&call->message), &arena);
    if (response != NULL && strcmp(call->route->path, HTTP_USAGE_METRICS_PATH) == 0) {
        respond_with_metrics(exchange, (const Norikv__V1__Usage *)response);
    } else if (response != NULL) {
        http_call_respond_message(exchange, status_of(response), response, call->json_flags, NULL);
    } else {
        http_call_respond_error(exchange, NK_CORRUPT, "failed to decode the response");
    }
    nk_arena_deinit(&arena);
    nk_buf_deinit(&call->message);
}

/* Runs on the event loop thread, or on the HTTP thread if the request is rejected at once. */
static void finish_json_call(struct gateway_request *request)
{
    struct json_call *call = NK_CONTAINER_OF(request, struct json_call, base.request);
    struct nk_http_exchange *exchange = call->base.exchange;
    nk_buf_deinit(&call->message);
    if (request->err != NK_OK) {
        http_call_respond_error(exchange, request->err, request->text);
        return;
    }
    nk_buf_append(&call->message, request->response);
    exchange->ops->defer(exchange, encode_response);
}

void http_json_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                           struct http_json_request *request)
{
    struct json_call *call = http_call_new(gateway, exchange, sizeof *call);
    call->route = request->route;
    call->json_flags = request->json_flags;
    call->message = request->message;
    nk_buf_init(&request->message);
    call->base.request.op = request->route->op;
    call->base.request.message = nk_buf_bytes(&call->message);

    /* Use the configured request timeout. */
    call->base.request.deadline_us = UINT64_MAX;
    call->base.request.done = finish_json_call;
    http_call_start(&call->base);
}
