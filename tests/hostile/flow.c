#include "tests/hostile/flow.h"

#include <stdio.h>

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "tests/hostile/http_request.h"

/* No request is built while this many bytes are unsent, which bounds the generator's memory. */
constexpr size_t UNSENT_BYTES_MAX = 32 * NK_MIB;

/* A step builds about this many bytes, so that the connections are served in between. */
constexpr size_t STEP_BYTES = 2 * NK_MIB;

/* A gRPC stream builds this many bytes at a time. An HTTP call sends one larger batch. */
constexpr size_t GRPC_BATCH_BYTES = 16 * NK_KIB;
constexpr size_t HTTP_BATCH_BYTES = 256 * NK_KIB;

/* Even a connection that does not read needs the server's settings and its first windows. */
constexpr uint64_t FIRST_READ_BYTES = 8 * NK_KIB;
constexpr uint64_t READ_INTERVAL_US = 20 * NK_US_PER_MS;

struct caller {
    struct call call;
    uint64_t started_count;

    /* The deadline of an open call, or else the time at which the next call starts. */
    uint64_t due_us;

    /* The number of messages that the open call has built, and the last ID in them. */
    uint64_t message_count;
    uint64_t last_id;
};

struct flow {
    struct flow_shape shape;
    struct tenant *tenant;
    struct nodes *nodes;
    struct request_source source;
    struct caller *callers;
    struct connection *connections;

    /* The caller at which the next step starts to build requests. */
    size_t next_caller;
    size_t open_count;
    uint64_t started_count;
    bool has_connected;
    bool is_draining;
    uint64_t allowance_us;

    /* The number of the last burst. It is derived from the clock, so that all flows and all
     * generators on a machine send their bursts together. */
    uint64_t burst;

    /* The incomplete response of the first caller, from which the tenant learns. */
    struct nk_buf response;

    uint64_t successes;
    uint64_t failures;
    char last_error[sizeof(struct call){}.error];
};

struct flow *flow_new(const struct flow_shape *shape, struct tenant *tenant, struct nodes *nodes,
                      uint64_t now_us)
{
    struct flow *flow = nk_alloc(sizeof *flow);
    *flow = (struct flow){
        .shape = *shape,
        .tenant = tenant,
        .nodes = nodes,
        .source = {.tenant = tenant},
        .callers = nk_alloc_zero(shape->caller_count, sizeof *flow->callers),
        .connections = nk_alloc_zero(shape->connection_count, sizeof *flow->connections),
        .allowance_us = now_us,
    };
    for (size_t i = 0; i < shape->caller_count; i++) {
        flow->callers[i].due_us = now_us + shape->start_ms * NK_US_PER_MS;
    }
    return flow;
}

static struct connection *connection_of(struct flow *flow, const struct caller *caller)
{
    return &flow->connections[(size_t)(caller - flow->callers) % flow->shape.connection_count];
}

/* Counts a call. A stream that is canceled has succeeded if it has received a response. */
static void finish_call(struct flow *flow, struct caller *caller, uint64_t now_us)
{
    struct call *call = &caller->call;
    if (call->has_response && !call->has_failed) {
        flow->successes++;
    } else {
        flow->failures++;
    }
    if (call->has_failed) {
        memcpy(flow->last_error, call->error, sizeof call->error);
        flow->tenant->lacks_space |= strstr(call->error, "space exceeded") != nullptr ||
                                     strstr(call->error, "DISK_FULL") != nullptr;
    }
    nk_buf_deinit(&call->request);
    *call = (struct call){};
    caller->due_us = now_us + flow->shape.pause_ms * NK_US_PER_MS;
    flow->open_count--;
}

void flow_free(struct flow *flow)
{
    const struct flow_shape *shape = &flow->shape;
    for (size_t i = 0; i < shape->connection_count; i++) {
        connection_close(&flow->connections[i]);
    }
    for (size_t i = 0; i < shape->caller_count; i++) {
        if (flow->callers[i].call.state != CALL_IDLE) {
            finish_call(flow, &flow->callers[i], 0);
        }
    }
    flow->last_error[strcspn(flow->last_error, "\r\n")] = '\0';
    (void)printf("calls %s %s %" PRIu64 " %" PRIu64 " %s\n", shape->method->path + 1,
                 shape->protocol == PROTOCOL_GRPC ? "grpc" : "http", flow->successes,
                 flow->failures, flow->last_error);
    nk_buf_deinit(&flow->response);
    nk_free(flow->connections);
    nk_free(flow->callers);
    nk_free(flow);
}

static bool transfer_data(struct flow *flow, uint64_t now_us)
{
    uint64_t rate = flow->shape.read_bytes_per_s;
    uint64_t allowance_bytes = 0;
    if (rate != UINT64_MAX && now_us - flow->allowance_us >= READ_INTERVAL_US) {
        allowance_bytes = rate * (now_us - flow->allowance_us) / NK_US_PER_SEC;
        flow->allowance_us = now_us;
    }
    uint64_t burst_us = flow->shape.burst_ms * NK_US_PER_MS;
    uint64_t burst = burst_us > 0 ? now_us / burst_us : flow->burst + 1;
    bool may_send = burst != flow->burst;
    flow->burst = burst;

    bool has_transferred = false;
    for (size_t i = 0; i < flow->shape.connection_count; i++) {
        struct connection *connection = &flow->connections[i];
        if (connection_is_open(connection)) {
            connection->read_allowance_bytes += allowance_bytes;
            has_transferred |= connection_transfer(connection, may_send);
        }
    }
    return has_transferred;
}

static void learn_from_response(struct flow *flow)
{
    struct nk_buf *response = &flow->response;
    struct nk_bytes rest = nk_buf_bytes(response);
    for (struct nk_bytes message; message_take(&rest, &message);) {
        tenant_learn(flow->tenant, flow->shape.method->descriptor->output, message);
    }
    if (rest.size < response->size) {
        memmove(response->data, rest.data, rest.size);
        response->size = rest.size;
    }
    if (response->size > NK_RESPONSE_BYTES_MAX) {
        flow->callers[0].call.response = nullptr;
        nk_buf_deinit(response);
    }
}

/* Finishes the calls that have ended or expired, and returns the number of unsent bytes. */
static size_t finish_calls(struct flow *flow, uint64_t now_us)
{
    size_t unsent_bytes = 0;
    bool has_handshake = false;
    for (size_t i = 0; i < flow->shape.caller_count; i++) {
        struct caller *caller = &flow->callers[i];
        struct call *call = &caller->call;
        struct connection *connection = connection_of(flow, caller);
        if (call->state == CALL_OPEN && connection_is_open(connection)) {
            /* A short deadline would otherwise end most calls before they have been sent. */
            if (!tls_socket_is_established(&connection->socket)) {
                has_handshake = true;
                caller->due_us = now_us + flow->shape.timeout_ms * NK_US_PER_MS;
            }
            if (now_us < caller->due_us) {
                unsent_bytes += call->request.size - call->taken_bytes;
                if (call->taken_bytes == call->request.size) {
                    nk_buf_deinit(&call->request);
                    call->taken_bytes = 0;
                }
                continue;
            }
            connection_cancel_call(connection, call);
        }
        if (call->state != CALL_IDLE) {
            finish_call(flow, caller, now_us);

            /* The other calls of the connection must end in this pass, before it is reopened. */
            if (flow->shape.reconnects && i < flow->shape.connection_count) {
                connection_close(connection);
            }
        }
    }
    flow->has_connected |= flow->started_count > 0 && (!has_handshake || flow->shape.reconnects);
    return unsent_bytes;
}

static bool has_more_messages(const struct flow *flow, const struct caller *caller)
{
    return caller->message_count < flow->shape.message_counts[0] + flow->shape.message_counts[1];
}

static void build_messages(struct flow *flow, struct caller *caller, size_t size,
                           struct nk_buf *out)
{
    uint64_t first_count = flow->shape.message_counts[0];
    flow->source.last_id = caller->last_id;
    for (; out->size < size && has_more_messages(flow, caller); caller->message_count++) {
        /* The second messages can then refer to the first ones, for example to cancel them. */
        if (caller->message_count == first_count) {
            flow->source.last_id = 0;
        }
        size_t offset = message_begin(out);
        request_append(&flow->source, flow->shape.templates[caller->message_count >= first_count],
                       out);
        message_end(out, offset);
    }
    caller->last_id = flow->source.last_id;
}

static void build_request(struct flow *flow, struct caller *caller)
{
    struct call *call = &caller->call;
    if (flow->shape.protocol == PROTOCOL_GRPC) {
        build_messages(flow, caller, GRPC_BATCH_BYTES, &call->request);
        call->is_request_complete = flow->shape.half_closes && !has_more_messages(flow, caller);
        return;
    }
    struct nk_buf messages = {};
    build_messages(flow, caller, HTTP_BATCH_BYTES, &messages);
    http_request_append(flow->shape.method, flow->tenant->token, nk_buf_bytes(&messages),
                        &call->request);
    nk_buf_deinit(&messages);
    call->is_request_complete = true;
}

static bool has_more_calls(const struct flow *flow, const struct caller *caller)
{
    return !flow->is_draining &&
           (flow->shape.call_count == 0 || caller->started_count < flow->shape.call_count);
}

static bool start_call(struct flow *flow, struct caller *caller, uint64_t now_us)
{
    const struct flow_shape *shape = &flow->shape;
    struct connection *connection = connection_of(flow, caller);
    if (!connection_is_open(connection)) {
        size_t node = shape->node > 0 ? shape->node - 1 : flow->nodes->assigned_count++;
        connection_open(connection, &flow->nodes->network,
                        &flow->nodes->addresses[shape->protocol][node % flow->nodes->count],
                        shape->protocol, shape->window_bytes);
        connection->read_allowance_bytes =
            shape->read_bytes_per_s == UINT64_MAX ? UINT64_MAX : FIRST_READ_BYTES;
    }
    struct call *call = &caller->call;
    if (!connection_start_call(connection, call, shape->method, flow->tenant->token,
                               shape->timeout_ms)) {
        return false;
    }
    call->state = CALL_OPEN;
    if (caller == flow->callers) {
        nk_buf_clear(&flow->response);
        call->response = &flow->response;
    }
    caller->due_us = now_us + shape->timeout_ms * NK_US_PER_MS;
    caller->message_count = caller->last_id = 0;
    caller->started_count++;
    flow->started_count++;
    flow->open_count++;
    return true;
}

static void build_requests(struct flow *flow, size_t unsent_bytes, uint64_t now_us)
{
    size_t limit_bytes = nk_min_size(unsent_bytes + STEP_BYTES, UNSENT_BYTES_MAX);
    for (size_t i = 0; i < flow->shape.caller_count && unsent_bytes < limit_bytes; i++) {
        struct caller *caller = &flow->callers[flow->next_caller];
        flow->next_caller = (flow->next_caller + 1) % flow->shape.caller_count;
        struct call *call = &caller->call;
        if (call->state == CALL_IDLE && now_us >= caller->due_us && has_more_calls(flow, caller) &&
            start_call(flow, caller, now_us)) {
            build_request(flow, caller);
            unsent_bytes += call->request.size;
        } else if (call->state == CALL_OPEN && call->request.size == 0 &&
                   !call->is_request_complete && has_more_messages(flow, caller)) {
            build_request(flow, caller);
            connection_resume_call(connection_of(flow, caller), call);
            unsent_bytes += call->request.size;
        }
    }
}

bool flow_step(struct flow *flow, uint64_t now_us)
{
    bool has_transferred = transfer_data(flow, now_us);
    learn_from_response(flow);
    build_requests(flow, finish_calls(flow, now_us), now_us);
    return has_transferred;
}

bool flow_is_connecting(const struct flow *flow)
{
    return !flow->has_connected;
}

void flow_drain(struct flow *flow)
{
    flow->is_draining = true;
}

bool flow_is_finished(const struct flow *flow)
{
    uint64_t total = flow->shape.call_count * flow->shape.caller_count;
    return flow->open_count == 0 &&
           (flow->is_draining || (total > 0 && flow->started_count == total));
}
