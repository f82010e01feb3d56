/* Implements the pipelines of client.h. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "connection.h"

struct outstanding_call {
    struct attempt attempt;

    /* The index of the node that received the call. */
    size_t node;

    /* The reason why the call could not be started, or an empty string. */
    char error[CLIENT_ERROR_BYTES_MAX];
};

struct client_pipeline {
    struct client client;
    const struct client_method *method;

    /* Keeps the connection open between calls. */
    struct connection *connection;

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

void client_pipeline_send(struct client_pipeline *pipeline, const ProtobufCMessage *request)
{
    NK_ASSERT(pipeline->sent - pipeline->received < CLIENT_PIPELINE_DEPTH);
    const struct client *client = &pipeline->client;
    struct outstanding_call *call = &pipeline->calls[pipeline->sent++ % CLIENT_PIPELINE_DEPTH];
    *call = (struct outstanding_call){.node = client->nodes->current};
    struct nk_text error;
    nk_text_init(&error, call->error, sizeof call->error);

    /* The credentials are read for each call, because a token that is derived from the cluster
     * secret expires after a few minutes. */
    struct credentials credentials = {0};
    if (client_check_nodes(client, &error) &&
        credentials_read(&client->files, &credentials, &error)) {
        call->attempt.timeout_ms = client_attempt_timeout_ms(client, client->timeout_ms);
        attempt_limit_silence(&call->attempt, client);
        connection_acquire(&pipeline->connection, client, &credentials);
        grpc_slice bytes = attempt_pack(request);
        attempt_start(&call->attempt, pipeline->connection, &credentials, pipeline->method->path,
                      bytes);
        grpc_slice_unref(bytes);
    }
    credentials_deinit(&credentials);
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
    const struct client *client = &pipeline->client;
    const struct client_node *node = &client->nodes->items[call->node];
    struct attempt *attempt = &call->attempt;
    attempt_finish(attempt, false);
    if (attempt->message != NULL) {
        client->nodes->silent_count = 0;
        return attempt_decode(client, node, pipeline->method, attempt, out_response, reason);
    }
    attempt_describe(client, node, attempt, reason);
    (void)attempt_fail_over(attempt, client);
    return attempt_result_of(attempt_classify(attempt));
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
        attempt_close(&call->attempt);
    }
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
        if (call->error[0] == '\0') {
            attempt_finish(&call->attempt, true);
            attempt_close(&call->attempt);
        }
    }
    connection_release(&pipeline->connection);
    grpc_shutdown_blocking();
    nk_free(pipeline);
    *pipeline_pointer = NULL;
}
