/* Implements the server streams of client.h. */

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/units.h"

#include "attempt.h"

struct client_stream {
    /* A copy of the client whose current node remains the node of this stream. */
    struct client client;
    struct client_nodes nodes;
    const struct client_method *method;
    struct credentials credentials;
    grpc_channel *channel;
    grpc_metadata_array trailing;

    /* Holds the call, and receives each message and the final status. */
    struct attempt attempt;
    bool is_receiving;
    bool has_status;
};

static void start_stream_batch(struct client_stream *stream, const grpc_op *ops, size_t count,
                               void *tag)
{
    grpc_call_error error = grpc_call_start_batch(stream->attempt.call, ops, count, tag, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
}

struct client_stream *client_stream_open(const struct client *client,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request, struct nk_text *reason)
{
    nk_text_init(reason, reason->data, reason->capacity);
    if (!attempt_validate_addresses(client->nodes, reason)) {
        return NULL;
    }
    struct client_stream *stream = nk_alloc_zero(1, sizeof *stream);
    if (!credentials_read(&client->files, &stream->credentials, reason)) {
        credentials_deinit(&stream->credentials);
        nk_free(stream);
        return NULL;
    }
    stream->nodes = *client->nodes;
    stream->client = *client;
    stream->client.nodes = &stream->nodes;
    stream->method = method;
    attempt_init_grpc();
    stream->attempt.queue = grpc_completion_queue_create_for_next(NULL);
    stream->channel =
        attempt_open_channel(client_current_node(client)->address, &stream->credentials);
    stream->attempt.call =
        grpc_channel_create_call(stream->channel, NULL, GRPC_PROPAGATE_DEFAULTS,
                                 stream->attempt.queue, grpc_slice_from_static_string(method->path),
                                 NULL, gpr_inf_future(GPR_CLOCK_REALTIME), NULL);
    grpc_slice bytes = attempt_pack(request);
    grpc_op ops[ATTEMPT_REQUEST_OPS];
    attempt_prepare_request(&stream->attempt,
                            grpc_slice_from_static_string(stream->credentials.authorization), bytes,
                            ops);
    grpc_slice_unref(bytes);

    /* The batch receives the status instead of a response, so it completes when the call ends. */
    ops[ATTEMPT_REQUEST_OPS - 1] = attempt_status_op(&stream->attempt, &stream->trailing);
    start_stream_batch(stream, ops, NK_COUNT_OF(ops), &stream->has_status);
    return stream;
}

/* Waits for one of the two batches of a stream, and returns false on timeout. */
static bool poll_stream(struct client_stream *stream, gpr_timespec deadline)
{
    grpc_event event = grpc_completion_queue_next(stream->attempt.queue, deadline, NULL);
    if (event.type != GRPC_OP_COMPLETE) {
        return false;
    }
    if (event.tag == &stream->has_status) {
        stream->has_status = true;
    } else {
        stream->is_receiving = false;
    }
    return true;
}

static enum client_stream_result report_stream_end(struct client_stream *stream,
                                                   struct nk_text *reason)
{
    while (!stream->has_status) {
        (void)poll_stream(stream, gpr_inf_future(GPR_CLOCK_REALTIME));
    }
    enum failure failure = attempt_classify(&stream->attempt);
    attempt_describe(&stream->client, &stream->attempt, failure, reason);
    grpc_status_code status = stream->attempt.status;
    return status == GRPC_STATUS_OUT_OF_RANGE      ? CLIENT_STREAM_OUT_OF_RANGE
           : status == GRPC_STATUS_UNAUTHENTICATED ? CLIENT_STREAM_UNAUTHENTICATED
           : failure == FAILURE_CONNECT            ? CLIENT_STREAM_UNREACHABLE
           : failure >= FAILURE_TRANSIENT          ? CLIENT_STREAM_INTERRUPTED
                                                   : CLIENT_STREAM_REJECTED;
}

enum client_stream_result client_stream_receive(struct client_stream *stream, uint64_t timeout_ms,
                                                ProtobufCMessage **out_response,
                                                struct nk_text *reason)
{
    if (!stream->is_receiving) {
        const grpc_op op = {.op = GRPC_OP_RECV_MESSAGE,
                            .data.recv_message.recv_message = &stream->attempt.message};
        start_stream_batch(stream, &op, 1, &stream->is_receiving);
        stream->is_receiving = true;
    }
    gpr_timespec deadline = attempt_deadline_after(timeout_ms);
    while (stream->is_receiving) {
        if (!poll_stream(stream, deadline)) {
            return CLIENT_STREAM_IDLE;
        }
    }
    nk_text_init(reason, reason->data, reason->capacity);
    if (stream->attempt.message == NULL) {
        return report_stream_end(stream, reason);
    }
    enum client_result result =
        attempt_decode(&stream->client, stream->method, &stream->attempt, out_response, reason);
    grpc_byte_buffer_destroy(stream->attempt.message);
    stream->attempt.message = NULL;
    return result == CLIENT_OK ? CLIENT_STREAM_MESSAGE : CLIENT_STREAM_REJECTED;
}

void client_stream_close(struct client_stream **stream_pointer)
{
    struct client_stream *stream = *stream_pointer;
    if (stream == NULL) {
        return;
    }
    (void)grpc_call_cancel(stream->attempt.call, NULL);
    grpc_completion_queue_shutdown(stream->attempt.queue);
    while (poll_stream(stream, gpr_inf_future(GPR_CLOCK_REALTIME))) {
    }
    attempt_release(&stream->attempt);
    attempt_destroy_call(&stream->attempt, &stream->trailing);
    grpc_channel_destroy(stream->channel);
    grpc_completion_queue_destroy(stream->attempt.queue);
    credentials_deinit(&stream->credentials);
    grpc_shutdown_blocking();
    nk_free(stream);
    *stream_pointer = NULL;
}
