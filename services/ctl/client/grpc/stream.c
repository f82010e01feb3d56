/* Implements the server streams of client.h. */

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "services/ctl/client/clock.h"

#include "connection.h"

struct client_stream {
    struct client client;
    const struct client_method *method;
    const ProtobufCMessage *request;
    struct connection *connection;

    /* The current call, if `attempt.call` is set, and the index of its node. */
    struct attempt attempt;
    size_t node;

    /* Whether the current call, and whether any call, has delivered a message. */
    bool call_has_responded;
    bool has_responded;

    /* The failures since the last call of client_stream_reset_backoff, and the time at which the
     * next call may start. */
    struct retries retries;
    uint64_t retry_us;
};

struct client_stream *client_stream_open(const struct client *client,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request)
{
    struct client_stream *stream = nk_alloc(sizeof *stream);
    *stream = (struct client_stream){
        .client = *client, .method = method, .request = request, .retries.start_us = ctl_now_us()};
    attempt_init_grpc();
    return stream;
}

static bool start_stream_call(struct client_stream *stream, struct nk_text *reason)
{
    const struct client *client = &stream->client;
    char memory[CLIENT_ERROR_BYTES_MAX];
    struct nk_text error;
    nk_text_init(&error, memory, sizeof memory);
    struct credentials credentials = {0};
    bool is_valid = client_check_nodes(client, &error) &&
                    credentials_read(&client->files, &credentials, &error);
    if (is_valid) {
        stream->attempt = (struct attempt){.has_heartbeats = true};
        stream->node = client->nodes->current;
        stream->call_has_responded = false;
        attempt_limit_silence(&stream->attempt, client);
        connection_acquire(&stream->connection, client, &credentials);
        grpc_slice bytes = attempt_pack(stream->request);
        attempt_start(&stream->attempt, stream->connection, &credentials, stream->method->path,
                      bytes);
        grpc_slice_unref(bytes);
    } else {
        nk_text_init(reason, reason->data, reason->capacity);
        nk_text_add(reason, memory);
    }
    credentials_deinit(&credentials);
    return is_valid;
}

static enum client_stream_result end_stream_call(struct client_stream *stream,
                                                 struct nk_text *reason)
{
    const struct client *client = &stream->client;
    struct attempt *attempt = &stream->attempt;
    attempt_finish(attempt, false);
    enum failure failure = attempt_classify(attempt);
    uint64_t pause_ms = retries_record(&stream->retries, client, attempt);

    /* A rejected handshake explains more than the failures of the nodes that follow. */
    if (!stream->retries.has_tls_failure || attempt_is_tls_failure(attempt)) {
        nk_text_init(reason, reason->data, reason->capacity);
        attempt_describe(client, &client->nodes->items[stream->node], attempt, reason);
        nk_text_add(reason, reason->size == 0 ? "the node ended the stream" : "");
    }
    stream->retry_us = ctl_now_us() + pause_ms * NK_US_PER_MS;
    grpc_status_code status = attempt->status;
    attempt_close(attempt);
    if (status == GRPC_STATUS_OUT_OF_RANGE) {
        return CLIENT_STREAM_OUT_OF_RANGE;
    }

    /* The credentials of an established stream may only be out of date. For example, a token that
     * is derived from the cluster secret expires after five minutes. */
    bool is_transient = failure >= FAILURE_TRANSIENT || status == GRPC_STATUS_OK ||
                        status == GRPC_STATUS_RESOURCE_EXHAUSTED ||
                        (status == GRPC_STATUS_UNAUTHENTICATED && stream->call_has_responded);
    return is_transient && (stream->has_responded || !retries_are_futile(&stream->retries, client))
               ? CLIENT_STREAM_INTERRUPTED
               : CLIENT_STREAM_FAILED;
}

enum client_stream_result client_stream_receive(struct client_stream *stream, uint64_t deadline_us,
                                                ProtobufCMessage **out_response,
                                                struct nk_text *reason)
{
    struct attempt *attempt = &stream->attempt;
    if (attempt->call == NULL) {
        uint64_t wake_us = nk_min_u64(stream->retry_us, deadline_us);
        (void)poll(NULL, 0, (int)((wake_us - nk_min_u64(wake_us, ctl_now_us())) / NK_US_PER_MS));
        if (wake_us == deadline_us) {
            return CLIENT_STREAM_DEADLINE;
        }
        if (!start_stream_call(stream, reason)) {
            return CLIENT_STREAM_FAILED;
        }
    }
    if (!attempt_wait(attempt, deadline_us)) {
        return CLIENT_STREAM_DEADLINE;
    }
    if (attempt->message == NULL) {
        return end_stream_call(stream, reason);
    }
    stream->call_has_responded = true;
    stream->has_responded = true;
    const struct client *client = &stream->client;
    enum client_result result = attempt_decode(client, &client->nodes->items[stream->node],
                                               stream->method, attempt, out_response, reason);
    attempt_receive_next(attempt);
    return result == CLIENT_OK ? CLIENT_STREAM_MESSAGE : CLIENT_STREAM_FAILED;
}

void client_stream_reset_backoff(struct client_stream *stream)
{
    stream->retries = (struct retries){0};
    stream->client.nodes->silent_count = 0;
}

void client_stream_close(struct client_stream **stream_pointer)
{
    struct client_stream *stream = *stream_pointer;
    if (stream->attempt.call != NULL) {
        attempt_finish(&stream->attempt, true);
        attempt_close(&stream->attempt);
    }
    connection_release(&stream->connection);
    grpc_shutdown_blocking();
    nk_free(stream);
    *stream_pointer = NULL;
}
