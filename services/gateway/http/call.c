/* A call owns its request message. It also owns the HTTP exchange until the response is sent.
 * Client disconnects are not detected, so a request runs until it completes or the configured
 * request timeout expires. */

#include "services/gateway/http/call.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/data_json/data_json.h"
#include "common/env/http.h"
#include "services/gateway/auth/users.h"
#include "services/gateway/http/usage_metrics.h"
#include "services/gateway/request/status.h"

#include "services/gateway/http/etcd_routes.h"
#include "services/gateway/http/message.h"

/* Responses must not be cached, because a cache would violate the read consistency guarantees. */
static const struct nk_http_field no_store = {"Cache-Control", "no-store"};

struct call {
    struct http_call base;
    struct nk_buf message;

    /* The If-None-Match headers of a read, or empty. */
    struct nk_buf if_none_match;
};

static void call_done(struct gateway_request *request);
static void respond_to_read(const struct call *call, const struct http_result *result);
static void respond_to_write(const struct call *call, const struct http_result *result);

void http_call_read_caller(struct nk_http_exchange *exchange, struct gateway_caller *out_caller)
{
    *out_caller = (struct gateway_caller){
        .address = exchange->peer, .account = exchange->account, .user = exchange->user};
    out_caller->tenant =
        exchange->account != NULL ? nk_account_user(exchange->account) : exchange->user;
    size_t count;
    struct nk_bytes value = exchange->ops->header(exchange, "Authorization", &count);
    if (count == 1 && memchr(value.data, ' ', value.size) == NULL &&
        http_etcd_has_version(exchange->path)) {
        /* etcd's clients send the token without a scheme. */
        nk_token_of_text(value, out_caller->token);
    } else if (count > 0) {
        nk_token_of_header(count == 1 ? value : nk_bytes_of_string(""), out_caller->token);
    }
    out_caller->is_scrape = strcmp(exchange->path, "/metrics") == 0 ||
                            strcmp(exchange->path, HTTP_USAGE_METRICS_PATH) == 0;
    out_caller->certificate_origin = exchange->certificate_origin;
    if (exchange->certificate_name != NULL) {
        (void)snprintf(out_caller->certificate_name, sizeof out_caller->certificate_name, "%s",
                       exchange->certificate_name);
        out_caller->certificate_expires_ms = exchange->certificate_expires_ms;
    }
    static_assert(sizeof out_caller->credential <= sizeof exchange->credential,
                  "the exchange must hold a credential");
    memcpy(&out_caller->credential, exchange->credential, sizeof out_caller->credential);
}

/* Sends an error of the gateway, which the routes of etcd report with etcd's message. */
static void respond_to_caller(struct nk_http_exchange *exchange,
                              const struct gateway_caller *caller, enum nk_err err,
                              const char *text)
{
    if (http_etcd_has_version(exchange->path)) {
        http_etcd_respond_error(exchange, etcd_error_for_client(ETCD_ERROR(err, text), caller));
    } else {
        http_call_respond_error(exchange, err, text);
    }
}

static void reject_etcd_request(struct nk_http_exchange *exchange, enum nk_err err)
{
    http_etcd_respond_error(exchange, err == NK_BUSY ? ETCD_OVERLOADED : ETCD_TOO_LARGE);
}

/* Returns whether the metrics token authorizes a request, which it does on only one route. */
static bool is_usage_scrape(const struct gateway *gateway, const struct nk_http_exchange *exchange,
                            const struct gateway_caller *caller)
{
    return strcmp(exchange->path, HTTP_USAGE_METRICS_PATH) == 0 &&
           gateway_is_metrics_token(gateway, caller->token);
}

/* Gives the metrics token an account, because the response can exceed the memory that is available
 * to unauthenticated clients. The name is not valid for a user. */
static bool identify_scraper(struct gateway_caller *caller)
{
    caller->user = gateway_user_id_of("metrics token", false);
    return caller->account == NULL || nk_account_assign(caller->account, caller->user);
}

bool http_call_identify(void *gateway, struct nk_http_exchange *exchange)
{
    exchange->reject = http_etcd_has_version(exchange->path) ? reject_etcd_request : NULL;
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    if (!(is_usage_scrape(gateway, exchange, &caller) ? identify_scraper(&caller)
                                                      : gateway_identify(gateway, &caller))) {
        respond_to_caller(exchange, &caller, NK_BUSY, "OVERLOADED: " GATEWAY_REJECTED_TEXT);
        return false;
    }
    exchange->user = caller.user;
    memcpy(exchange->credential, &caller.credential, sizeof caller.credential);
    return true;
}

bool http_call_is_revoked(void *gateway, struct nk_http_exchange *exchange)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    char memory[1];
    struct nk_text ignored;
    nk_text_init(&ignored, memory, sizeof memory);
    return caller.user != NK_USER_ID_UNKNOWN && !is_usage_scrape(gateway, exchange, &caller) &&
           gateway_authorize(gateway, &caller, GATEWAY_PERMISSION_VIEW, (struct nk_bytes){0},
                             &ignored) == NK_UNAUTHENTICATED;
}

bool http_call_authorize(struct gateway *gateway, struct nk_http_exchange *exchange,
                         enum gateway_permission permission, struct nk_bytes key)
{
    struct gateway_caller caller;
    http_call_read_caller(exchange, &caller);
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    enum nk_err err = gateway_authorize(gateway, &caller, permission, key, &text);
    if (err != NK_OK) {
        respond_to_caller(exchange, &caller, err, memory);
    }
    return err == NK_OK;
}

void *http_call_new(struct gateway *gateway, struct nk_http_exchange *exchange, size_t size)
{
    struct http_call *call = nk_alloc_zero(1, size);
    call->gateway = gateway;
    call->exchange = exchange;
    http_call_read_caller(exchange, &call->request.caller);
    call->request.has_metrics_token = is_usage_scrape(gateway, exchange, &call->request.caller);
    exchange->state = call;
    return call;
}

static void cancel_call(struct nk_http_exchange *exchange)
{
    struct http_call *call = exchange->state;
    gateway_cancel(call->gateway, &call->request);
}

bool http_call_charge(struct nk_http_exchange *exchange, size_t message_bytes)
{
    /* The server has already charged the copies of the body. */
    size_t size = message_bytes - nk_min_size(message_bytes, exchange->body.size);
    return nk_charge_grow(exchange->charge, GATEWAY_REQUEST_BYTES + GATEWAY_REQUEST_COPIES * size);
}

void http_call_start(struct http_call *call)
{
    struct gateway_request *request = &call->request;
    struct nk_http_exchange *exchange = call->exchange;
    request->charge = exchange->charge;
    if (http_call_charge(exchange, request->message.size)) {
        exchange->cancel = cancel_call;
        gateway_submit(call->gateway, request);
    } else {
        gateway_request_set_error(request, NK_BUSY, GATEWAY_REJECTED_TEXT);
        gateway_count_rejection(call->gateway, &request->caller, request->op, NK_BUSY);
        request->done(request);
    }
}

void http_call_submit(struct gateway *gateway, struct nk_http_exchange *exchange,
                      const struct http_request *request)
{
    struct call *call = http_call_new(gateway, exchange, sizeof *call);
    http_message_write(request, exchange->body, &call->message);
    if (request->op == GATEWAY_OP_GET) {
        exchange->ops->join_headers(exchange, "If-None-Match", &call->if_none_match);
    }
    call->base.request.op = request->op;
    call->base.request.message = nk_buf_bytes(&call->message);

    /* Use the configured request timeout. */
    call->base.request.deadline_us = UINT64_MAX;
    call->base.request.done = call_done;
    http_call_start(&call->base);
}

/* Sends the response. Runs on the event loop thread, or on the HTTP thread if the gateway rejects
 * the request immediately. */
static void call_done(struct gateway_request *request)
{
    struct call *call = NK_CONTAINER_OF(request, struct call, base.request);

    /* The server may free the call as soon as it has the response. */
    struct nk_buf message = call->message;
    struct nk_buf if_none_match = call->if_none_match;
    struct http_result result;
    if (request->err != NK_OK) {
        http_call_respond_error(call->base.exchange, request->err, request->text);
    } else if (http_message_read(request->op, request->response, &result)) {
        if (!result.found && (request->op == GATEWAY_OP_GET || request->op == GATEWAY_OP_TOUCH)) {
            http_call_respond_error(call->base.exchange, NK_NOT_FOUND, "no such key");
        } else if (request->op == GATEWAY_OP_GET) {
            respond_to_read(call, &result);
        } else {
            respond_to_write(call, &result);
        }
    } else {
        http_call_reject_response(call->base.gateway, call->base.exchange);
    }
    nk_buf_deinit(&message);
    nk_buf_deinit(&if_none_match);
}

static void respond_to_read(const struct call *call, const struct http_result *result)
{
    struct nk_http_exchange *exchange = call->base.exchange;
    char etag[HTTP_ETAG_BYTES];
    http_etag_write(&result->version, etag);
    char ttl_ms[24];
    struct nk_text text;
    nk_text_init(&text, ttl_ms, sizeof ttl_ms);
    nk_text_add_u64(&text, result->ttl_ms);
    const struct nk_http_field fields[] = {no_store, {"ETag", etag}, {"Norikv-Ttl-Ms", ttl_ms}};
    bool not_modified =
        http_etag_list_matches(nk_buf_bytes(&call->if_none_match), &result->version);
    const struct nk_http_response response = {
        .status = not_modified ? 304 : 200,
        .content_type = not_modified ? NULL : "application/octet-stream",
        .fields = fields,
        .field_count = result->expires ? 3 : 2,
        .body = result->value,
    };
    exchange->ops->respond(exchange, &response);
}

static void respond_to_write(const struct call *call, const struct http_result *result)
{
    static const ProtobufCMessageDescriptor *const types[] = {
        [GATEWAY_OP_PUT] = &norikv__v1__put_response__descriptor,
        [GATEWAY_OP_DELETE] = &norikv__v1__delete_response__descriptor,
        [GATEWAY_OP_INCREMENT] = &norikv__v1__increment_response__descriptor,
        [GATEWAY_OP_TOUCH] = &norikv__v1__touch_response__descriptor,
    };
    const struct gateway_request *request = &call->base.request;
    ProtobufCMessage *response = protobuf_c_message_unpack(
        types[request->op], NULL, request->response.size, request->response.data);
    if (response == NULL) {
        http_call_reject_response(call->base.gateway, call->base.exchange);
        return;
    }

    /* A deleted key has no entity tag. */
    char etag[HTTP_ETAG_BYTES];
    http_etag_write(&result->version, etag);
    http_call_respond_message(call->base.exchange, 200, response, 0,
                              request->op == GATEWAY_OP_DELETE ? NULL : etag);
    protobuf_c_message_free_unpacked(response, NULL);
}

void http_call_respond_message(struct nk_http_exchange *exchange, unsigned status,
                               const ProtobufCMessage *message, unsigned json_flags,
                               const char *etag)
{
    struct nk_buf body = {0};
    struct nk_json json;
    nk_json_init(&json, &body);
    json.defers_escapes = true;
    nk_data_json_write(&json, message, json_flags);
    nk_buf_append_u8(&body, '\n');
    const struct nk_http_field fields[] = {no_store, {"ETag", etag}};
    const struct nk_http_response response = {
        .status = status,
        .content_type = "application/json",
        .fields = fields,
        .field_count = etag != NULL ? 2 : 1,
        .body = nk_buf_bytes(&body),
    };
    exchange->ops->respond(exchange, &response);
    nk_buf_deinit(&body);
}

void http_call_respond_error(struct nk_http_exchange *exchange, enum nk_err err, const char *text)
{
    if (http_etcd_has_version(exchange->path)) {
        http_etcd_respond_error(exchange, ETCD_ERROR(err, text));
        return;
    }
    const struct gateway_status *status = gateway_status_of(err);
    exchange->ops->respond_error(exchange, (unsigned)status->http, status->name, text, &no_store,
                                 1);
}

void http_call_reject_response(struct gateway *gateway, struct nk_http_exchange *exchange)
{
    char memory[GATEWAY_TEXT_BYTES_MAX];
    struct nk_text text;
    nk_text_init(&text, memory, sizeof memory);
    gateway_report_fault(gateway, NK_CORRUPT, "failed to decode the response", &text);
    http_call_respond_error(exchange, NK_CORRUPT, memory);
}
