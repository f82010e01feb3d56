/* Implements the pipelines of client.h.
 *
 * gRPC performs I/O only while a completion queue is polled. The outstanding calls share a
 * connection, so waiting for the oldest call also advances the others. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "attempt.h"

struct outstanding_call {
    struct attempt attempt;

    /* Each call has its own credentials, because a token that is derived from the cluster secret
     * expires after a few minutes. */
    struct credentials credentials;

    /* The index of the node that received the call. */
    size_t node;

    /* The reason why the call could not be started, or an empty string. */
    char error[CLIENT_ERROR_BYTES_MAX];
};

struct client_pipeline {
    struct client client;
    const struct client_method *method;

    /* The connection for the next call, or NULL, and the index of its node. Outstanding calls hold
     * their own references to their channels. */
    grpc_channel *channel;
    size_t channel_node;

    /* A ring that contains the calls from number `received` up to, but not including, `sent`. */
    struct outstanding_call calls[CLIENT_PIPELINE_DEPTH];
    uint64_t sent;
    uint64_t received;
};

struct client_pipeline *client_pipeline_open(const struct client *client,
                                             const struct client_method *method)
{
    struct client_pipeline *pipeline = nk_alloc_zero(1, sizeof *pipeline);
    pipeline->client = *client;
    pipeline->method = method;
    attempt_init_grpc();
    return pipeline;
}

static void close_channel(struct client_pipeline *pipeline)
{
    if (pipeline->channel != NULL) {
        grpc_channel_destroy(pipeline->channel);
        pipeline->channel = NULL;
    }
}

void client_pipeline_send(struct client_pipeline *pipeline, const ProtobufCMessage *request)
{
    NK_ASSERT(pipeline->sent - pipeline->received < CLIENT_PIPELINE_DEPTH);
    const struct client *client = &pipeline->client;
    struct outstanding_call *call = &pipeline->calls[pipeline->sent++ % CLIENT_PIPELINE_DEPTH];
    *call = (struct outstanding_call){.node = client->nodes->current};
    struct nk_text error;
    nk_text_init(&error, call->error, sizeof call->error);
    if (!attempt_validate_addresses(client->nodes, &error) ||
        !credentials_read(&client->files, &call->credentials, &error)) {
        return;
    }
    if (pipeline->channel == NULL || pipeline->channel_node != call->node) {
        close_channel(pipeline);
        pipeline->channel =
            attempt_open_channel(client_current_node(client)->address, &call->credentials);
        pipeline->channel_node = call->node;
    }
    call->attempt.timeout_ms = client_attempt_timeout_ms(client, client->timeout_ms);
    if (client->nodes->count > 1) {
        call->attempt.handshake_ms = nk_min_u64(HANDSHAKE_FIRST_MS, call->attempt.timeout_ms);
    }
    grpc_slice bytes = attempt_pack(request);
    attempt_start(&call->attempt, pipeline->channel, &call->credentials, pipeline->method, bytes);
    grpc_slice_unref(bytes);
}

static struct outstanding_call *take_oldest_call(struct client_pipeline *pipeline)
{
    NK_ASSERT(pipeline->received < pipeline->sent);
    return &pipeline->calls[pipeline->received++ % CLIENT_PIPELINE_DEPTH];
}

static enum client_result finish_pipelined_call(struct client_pipeline *pipeline,
                                                struct outstanding_call *call,
                                                ProtobufCMessage **out_response,
                                                struct nk_text *reason)
{
    /* Error messages name the current node, which may have changed since the call was sent. */
    struct client_nodes nodes = *pipeline->client.nodes;
    nodes.current = call->node;
    struct client client = pipeline->client;
    client.nodes = &nodes;

    attempt_finish(&call->attempt, pipeline->method, client_current_node(&client));
    if (call->attempt.message != NULL) {
        return attempt_decode(&client, pipeline->method, &call->attempt, out_response, reason);
    }
    enum failure failure = attempt_classify(&call->attempt);
    attempt_describe(&client, &call->attempt, failure, reason);

    /* A channel that has lost its connection would back off before it reconnects. */
    close_channel(pipeline);
    if (failure >= FAILURE_TRANSIENT && pipeline->client.nodes->current == call->node) {
        client_select_next_node(&pipeline->client);
    }
    return attempt_result_of(failure);
}

enum client_result client_pipeline_receive(struct client_pipeline *pipeline,
                                           ProtobufCMessage **out_response, struct nk_text *reason)
{
    struct outstanding_call *call = take_oldest_call(pipeline);
    nk_text_init(reason, reason->data, reason->capacity);
    enum client_result result = CLIENT_REJECTED;
    if (call->error[0] != '\0') {
        nk_text_add(reason, call->error);
    } else {
        result = finish_pipelined_call(pipeline, call, out_response, reason);
        attempt_release(&call->attempt);
    }
    credentials_deinit(&call->credentials);
    return result;
}

void client_pipeline_close(struct client_pipeline **pipeline_pointer)
{
    struct client_pipeline *pipeline = *pipeline_pointer;
    if (pipeline == NULL) {
        return;
    }
    while (pipeline->received < pipeline->sent) {
        struct outstanding_call *call = take_oldest_call(pipeline);
        if (call->attempt.call != NULL) {
            (void)grpc_call_cancel(call->attempt.call, NULL);
        }
        if (call->error[0] == '\0') {
            attempt_finish(&call->attempt, pipeline->method,
                           &pipeline->client.nodes->items[call->node]);
            attempt_release(&call->attempt);
        }
        credentials_deinit(&call->credentials);
    }
    close_channel(pipeline);
    grpc_shutdown_blocking();
    nk_free(pipeline);
    *pipeline_pointer = NULL;
}
