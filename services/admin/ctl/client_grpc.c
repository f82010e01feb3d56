/* Implements client.h. This is the only file in norikvctl that calls gRPC.
 *
 * Each attempt uses a new channel. A channel that has failed to connect backs off before it
 * reconnects, and makes progress only while a call polls it, whereas a new channel connects
 * immediately. */

#include "services/admin/ctl/client.h"

#include <grpc/byte_buffer.h>
#include <grpc/byte_buffer_reader.h>
#include <grpc/grpc.h>
#include <grpc/grpc_security.h>
#include <grpc/slice.h>
#include <grpc/support/alloc.h>
#include <poll.h>
#include <stdlib.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/backoff.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"
#include "proto/frame.h"

#define BACKOFF_FIRST_MS   ((uint64_t)20)
#define BACKOFF_MAX_MS     ((uint64_t)500)

/* With several addresses, this is how long a node may take to complete the connection handshake.
 * The limit doubles with each pass over the addresses, to allow for slow networks. */
#define HANDSHAKE_FIRST_MS ((uint64_t)1000)

/* An attempt gets at least this much time, unless less remains before the timeout. */
#define ATTEMPT_MIN_MS     ((uint64_t)100)

#define ERROR_BYTES_MAX    1024

/* The error message with which gRPC reports that it cannot load the TLS files. */
#define BAD_TLS_FILES      "empty address list"

#define HTTP_PORT_KEY      "norikv-http-port"

/* The limits and the result of one attempt. */
struct attempt {
    /* The timeout for the whole attempt, and the handshake timeout (0 if there is no separate
     * limit). The caller sets both fields. */
    uint64_t timeout_ms;
    uint64_t handshake_ms;

    /* Set if the handshake timed out, in which case the request was not sent. */
    bool unsent;
    grpc_status_code status;
    grpc_slice details;

    /* The response, or NULL. */
    grpc_byte_buffer *message;
};

enum failure {
    /* A precondition such as if_match failed. */
    FAILURE_CONDITION,
    /* Nothing was written, and a retry would fail in the same way. */
    FAILURE_PERMANENT,
    /* The server failed unexpectedly. A write may have been applied, and it is not retried. */
    FAILURE_INTERNAL,
    /* Nothing was written, and a retry may succeed. */
    FAILURE_TRANSIENT,
    /* The connection failed. Nothing was written, and a retry may succeed. */
    FAILURE_CONNECT,
    /* No response was received. A write may have been applied, and a retry may succeed. */
    FAILURE_OUTCOME_UNKNOWN,
};

/* Message prefixes that distinguish failures with the same status code. The uppercase prefixes are
 * part of the public protocol. The others come from gRPC, which has no codes for them. */
static const struct {
    const char *text;
    enum failure failure;
} failure_texts[] = {
    {"NOT_LEADER", FAILURE_TRANSIENT},      {"QUORUM_UNAVAILABLE", FAILURE_TRANSIENT},
    {"OVERLOADED", FAILURE_TRANSIENT},      {"SHARD_QUARANTINED", FAILURE_PERMANENT},
    {"RESTORING", FAILURE_PERMANENT},       {BAD_TLS_FILES, FAILURE_PERMANENT},
    {"failed to connect", FAILURE_CONNECT}, {"DNS resolution failed", FAILURE_CONNECT},
};

static void run_attempt(const struct client *client, const struct credentials *credentials,
                        const struct client_method *method, grpc_slice request,
                        struct attempt *attempt);
static grpc_channel *open_channel(const char *address, const struct credentials *credentials);
static uint16_t find_http_port(const grpc_metadata_array *metadata);
static enum failure classify_failure(const struct attempt *attempt);
static void describe_failure(const struct client *client, const struct attempt *attempt,
                             enum failure failure, struct nk_text *reason);
static enum client_result decode_response(const struct client *client,
                                          const struct client_method *method,
                                          const struct attempt *attempt,
                                          ProtobufCMessage **out_response, struct nk_text *reason);
static void release_attempt(struct attempt *attempt);

uint64_t client_attempt_timeout_ms(const struct client *client, uint64_t remaining_ms)
{
    return client->nodes->count == 1
               ? remaining_ms
               : nk_max_u64(remaining_ms / 2, nk_min_u64(remaining_ms, ATTEMPT_MIN_MS));
}

static bool validate_addresses(const struct client_nodes *nodes, struct nk_text *reason)
{
    for (size_t i = 0; i < nodes->count; i++) {
        struct nk_config_address address;
        if (nk_config_address_parse(nodes->items[i].address, &address) != NK_OK) {
            nk_text_printf(reason, "invalid address \"%s\"; expected HOST:PORT",
                           nodes->items[i].address);
            return false;
        }
    }
    return true;
}

/* The last error of one node. */
struct node_error {
    char memory[ERROR_BYTES_MAX];
    struct nk_text text;
};

/* If the current node's error terminated the call, sets `reason` to that error. Otherwise, sets
 * `reason` to the last error from each node that was tried. */
static void report_errors(const struct client *client, const struct node_error *errors,
                          enum failure last_failure, struct nk_text *reason)
{
    for (size_t i = 0; i < client->nodes->count; i++) {
        bool relevant = last_failure >= FAILURE_TRANSIENT || i == client->nodes->current;
        if (relevant && errors[i].text.size > 0) {
            nk_text_printf(reason, "%s%s", reason->size > 0 ? "; " : "", errors[i].memory);
        }
    }
}

static enum client_result call_with_retries(const struct client *client,
                                            const struct credentials *credentials,
                                            const struct client_method *method, grpc_slice request,
                                            ProtobufCMessage **out_response, struct nk_text *reason)
{
    size_t node_count = client->nodes->count;
    struct node_error *errors = nk_alloc_zero(node_count, sizeof *errors);
    for (size_t i = 0; i < node_count; i++) {
        nk_text_init(&errors[i].text, errors[i].memory, sizeof errors[i].memory);
    }
    struct nk_clock clock = env_posix_clock();
    uint64_t start_us = nk_mono_us(&clock);
    uint64_t elapsed_ms = 0;
    size_t consecutive_connect_failures = 0;

    /* Set once any attempt may have been applied. */
    bool outcome_unknown = false;
    enum client_result result;
    for (size_t attempts = 0;; attempts++) {
        uint64_t pass = attempts / node_count;
        uint64_t remaining_ms = client->timeout_ms - elapsed_ms;
        uint64_t share_ms = client_attempt_timeout_ms(client, remaining_ms);
        struct attempt attempt = {
            .timeout_ms = method->at_most_once ? remaining_ms : share_ms,
            .handshake_ms =
                node_count > 1
                    ? nk_min_u64(nk_backoff(HANDSHAKE_FIRST_MS, UINT32_MAX, pass), share_ms)
                    : 0,
        };
        run_attempt(client, credentials, method, request, &attempt);
        if (attempt.message != NULL) {
            result = decode_response(client, method, &attempt, out_response, reason);
            release_attempt(&attempt);
            break;
        }
        enum failure failure = classify_failure(&attempt);
        describe_failure(client, &attempt, failure, &errors[client->nodes->current].text);
        release_attempt(&attempt);
        outcome_unknown |= failure == FAILURE_OUTCOME_UNKNOWN || failure == FAILURE_INTERNAL;
        consecutive_connect_failures =
            failure == FAILURE_CONNECT ? consecutive_connect_failures + 1 : 0;

        /* Pause only after every node has been tried. */
        uint64_t pause_ms = (attempts + 1) % node_count == 0
                                ? nk_backoff(BACKOFF_FIRST_MS, BACKOFF_MAX_MS, pass)
                                : 0;
        elapsed_ms = (nk_mono_us(&clock) - start_us) / NK_US_PER_MS + pause_ms;
        if (failure < FAILURE_TRANSIENT || (outcome_unknown && method->at_most_once) ||
            elapsed_ms >= client->timeout_ms ||
            (consecutive_connect_failures >= node_count && elapsed_ms >= client->connect_ms)) {
            report_errors(client, errors, failure, reason);
            result = failure == FAILURE_CONDITION   ? CLIENT_CONDITION
                     : outcome_unknown              ? CLIENT_UNKNOWN
                     : failure >= FAILURE_TRANSIENT ? CLIENT_UNAVAILABLE
                                                    : CLIENT_REJECTED;
            break;
        }
        (void)poll(NULL, 0, (int)pause_ms);
        client_select_next_node(client);
    }
    nk_free(errors);
    return result;
}

enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               struct nk_text *reason)
{
    nk_text_init(reason, reason->data, reason->capacity);
    if (!validate_addresses(client->nodes, reason)) {
        return CLIENT_REJECTED;
    }
    struct credentials credentials;
    if (!credentials_read(&client->files, &credentials, reason)) {
        credentials_deinit(&credentials);
        return CLIENT_REJECTED;
    }

    /* Suppress gRPC's own logging, because norikvctl reports errors itself. */
    (void)setenv("GRPC_VERBOSITY", "NONE", 0);
    grpc_init();
    grpc_slice bytes = grpc_slice_malloc(protobuf_c_message_get_packed_size(request));
    (void)protobuf_c_message_pack(request, GRPC_SLICE_START_PTR(bytes));
    enum client_result result =
        call_with_retries(client, &credentials, method, bytes, out_response, reason);
    if (result == CLIENT_UNKNOWN && method->writes) {
        nk_text_add(reason, " (the write may still have been applied)");
    } else if (result == CLIENT_UNKNOWN && method->at_most_once) {
        nk_text_add(reason, " (the request may still have been executed)");
    }
    credentials_deinit(&credentials);
    grpc_slice_unref(bytes);
    grpc_shutdown_blocking();
    return result;
}

/* ---- One attempt ---- */

static gpr_timespec deadline_after(uint64_t timeout_ms)
{
    return gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC),
                        gpr_time_from_millis((int64_t)timeout_ms, GPR_TIMESPAN));
}

/* Waits until the channel has connected or has failed to connect, and returns false on timeout. A
 * channel is ready only when the server has sent its HTTP/2 settings, so this detects a hung
 * process whose kernel still accepts connections. */
static bool wait_for_handshake(grpc_channel *channel, grpc_completion_queue *queue,
                               uint64_t timeout_ms)
{
    gpr_timespec deadline = deadline_after(timeout_ms);
    for (;;) {
        grpc_connectivity_state state = grpc_channel_check_connectivity_state(channel, 1);
        if (state != GRPC_CHANNEL_IDLE && state != GRPC_CHANNEL_CONNECTING) {
            return true;
        }
        grpc_channel_watch_connectivity_state(channel, state, deadline, queue, NULL);
        if (!grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_REALTIME), NULL).success) {
            return false;
        }
    }
}

static void run_batch(grpc_call *call, grpc_completion_queue *queue, const grpc_op *ops,
                      size_t count)
{
    grpc_call_error error = grpc_call_start_batch(call, ops, count, NULL, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
    /* The wait is bounded by the call's deadline. Errors are reported through the call's status. */
    (void)grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_REALTIME), NULL);
}

static void run_call(struct client_node *node, const struct credentials *credentials,
                     const struct client_method *method, grpc_slice request, grpc_call *call,
                     grpc_completion_queue *queue, struct attempt *attempt)
{
    grpc_byte_buffer *message = grpc_raw_byte_buffer_create(&request, 1);
    grpc_metadata_array initial;
    grpc_metadata_array trailing;
    grpc_metadata_array_init(&initial);
    grpc_metadata_array_init(&trailing);

    grpc_op ops[5];
    memset(ops, 0, sizeof ops);
    grpc_metadata authorization = {.key = grpc_slice_from_static_string("authorization"),
                                   .value =
                                       grpc_slice_from_static_string(credentials->authorization)};
    ops[0].op = GRPC_OP_SEND_INITIAL_METADATA;
    ops[0].data.send_initial_metadata.metadata = &authorization;
    ops[0].data.send_initial_metadata.count = credentials->authorization[0] != '\0';
    ops[1].op = GRPC_OP_SEND_MESSAGE;
    ops[1].data.send_message.send_message = message;
    ops[2].op = GRPC_OP_SEND_CLOSE_FROM_CLIENT;
    ops[3].op = GRPC_OP_RECV_INITIAL_METADATA;
    ops[3].data.recv_initial_metadata.recv_initial_metadata = &initial;
    ops[4].op = GRPC_OP_RECV_MESSAGE;
    ops[4].data.recv_message.recv_message = &attempt->message;
    run_batch(call, queue, ops, NK_COUNT_OF(ops));
    uint16_t http_port = find_http_port(&initial);
    node->http_port = http_port != 0 ? http_port : node->http_port;

    /* Cancel the stream after its first message. Without a message, wait for the error status. */
    if (method->streams && attempt->message != NULL) {
        (void)grpc_call_cancel(call, NULL);
    }
    memset(ops, 0, sizeof ops);
    ops[0].op = GRPC_OP_RECV_STATUS_ON_CLIENT;
    ops[0].data.recv_status_on_client.trailing_metadata = &trailing;
    ops[0].data.recv_status_on_client.status = &attempt->status;
    ops[0].data.recv_status_on_client.status_details = &attempt->details;
    run_batch(call, queue, ops, 1);

    grpc_byte_buffer_destroy(message);
    grpc_metadata_array_destroy(&initial);
    grpc_metadata_array_destroy(&trailing);
}

/* Sends the request to the current node, and stores the result in `attempt`. */
static void run_attempt(const struct client *client, const struct credentials *credentials,
                        const struct client_method *method, grpc_slice request,
                        struct attempt *attempt)
{
    struct client_node *node = client_current_node(client);
    gpr_timespec deadline = deadline_after(attempt->timeout_ms);
    grpc_completion_queue *queue = grpc_completion_queue_create_for_next(NULL);
    grpc_channel *channel = open_channel(node->address, credentials);
    attempt->unsent =
        attempt->handshake_ms > 0 && !wait_for_handshake(channel, queue, attempt->handshake_ms);
    if (!attempt->unsent) {
        grpc_call *call = grpc_channel_create_call(channel, NULL, GRPC_PROPAGATE_DEFAULTS, queue,
                                                   grpc_slice_from_static_string(method->path),
                                                   NULL, deadline, NULL);
        run_call(node, credentials, method, request, call, queue, attempt);
        grpc_call_unref(call);
    }
    grpc_channel_destroy(channel);
    grpc_completion_queue_shutdown(queue);
    while (grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_REALTIME), NULL).type !=
           GRPC_QUEUE_SHUTDOWN) {
    }
    grpc_completion_queue_destroy(queue);
}

static grpc_channel *open_channel(const char *address, const struct credentials *credentials)
{
    /* Ignore HTTP proxies from the environment, which are intended for web traffic. */
    static char http_proxy[] = GRPC_ARG_ENABLE_HTTP_PROXY;
    static char local_pool[] = GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL;
    grpc_arg args[] = {
        {.type = GRPC_ARG_INTEGER, .key = http_proxy, .value.integer = 0},
        {.type = GRPC_ARG_INTEGER, .key = local_pool, .value.integer = 1},
    };
    grpc_channel_args all = {.num_args = NK_COUNT_OF(args), .args = args};
    grpc_ssl_pem_key_cert_pair pair = {(const char *)credentials->key.data,
                                       (const char *)credentials->cert.data};
    grpc_channel_credentials *security =
        credentials->tls
            ? grpc_ssl_credentials_create((const char *)credentials->ca.data,
                                          pair.private_key != NULL ? &pair : NULL, NULL, NULL)
            : grpc_insecure_credentials_create();
    grpc_channel *channel = grpc_channel_create(address, security, &all);
    grpc_channel_credentials_release(security);
    return channel;
}

static uint16_t find_http_port(const grpc_metadata_array *metadata)
{
    for (size_t i = 0; i < metadata->count; i++) {
        const grpc_slice *value = &metadata->metadata[i].value;
        uint64_t port = 0;
        if (grpc_slice_str_cmp(metadata->metadata[i].key, HTTP_PORT_KEY) == 0 &&
            nk_text_parse_u64(nk_bytes_of(GRPC_SLICE_START_PTR(*value), GRPC_SLICE_LENGTH(*value)),
                              &port) &&
            port <= UINT16_MAX) {
            return (uint16_t)port;
        }
    }
    return 0;
}

static void release_attempt(struct attempt *attempt)
{
    if (attempt->message != NULL) {
        grpc_byte_buffer_destroy(attempt->message);
    }
    grpc_slice_unref(attempt->details);
}

/* ---- Interpreting the result ---- */

static struct nk_bytes status_details(const struct attempt *attempt)
{
    return nk_bytes_of(GRPC_SLICE_START_PTR(attempt->details), GRPC_SLICE_LENGTH(attempt->details));
}

static enum failure classify_failure(const struct attempt *attempt)
{
    if (attempt->unsent) {
        return FAILURE_TRANSIENT;
    }
    for (size_t i = 0; i < NK_COUNT_OF(failure_texts); i++) {
        if (nk_bytes_starts_with(status_details(attempt),
                                 nk_bytes_of_string(failure_texts[i].text))) {
            return failure_texts[i].failure;
        }
    }
    switch (attempt->status) {
    case GRPC_STATUS_FAILED_PRECONDITION:
    case GRPC_STATUS_ALREADY_EXISTS:
    case GRPC_STATUS_NOT_FOUND:
        return FAILURE_CONDITION;
    case GRPC_STATUS_UNAVAILABLE:
    case GRPC_STATUS_DEADLINE_EXCEEDED:
    case GRPC_STATUS_CANCELLED:
        return FAILURE_OUTCOME_UNKNOWN;
    case GRPC_STATUS_INTERNAL:
    case GRPC_STATUS_UNKNOWN:
        return FAILURE_INTERNAL;
    default:
        return FAILURE_PERMANENT;
    }
}

static bool details_contain(const struct attempt *attempt, const char *text)
{
    struct nk_bytes details = status_details(attempt);
    return memmem(details.data, details.size, text, strlen(text)) != NULL;
}

static const char *connection_hint(const struct client *client, const struct attempt *attempt)
{
    if (details_contain(attempt, "Ssl handshake failed")) {
        return " (check that the node uses TLS and that --ca-file contains its CA certificate)";
    }
    if (details_contain(attempt, "Peer name")) {
        return " (--addr must be a name or an address in the node's certificate)";
    }
    if (details_contain(attempt, "http1.x server")) {
        return " (this is an HTTP port; --addr requires the gRPC port)";
    }
    if (details_contain(attempt, "Socket closed") || details_contain(attempt, "reset by peer") ||
        details_contain(attempt, "Broken pipe") || details_contain(attempt, "TSI_")) {
        return client->files.ca != NULL || client->files.tls
                   ? " (a node with tls.client_ca_file requires a valid --cert-file)"
                   : " (if the node uses TLS, specify --ca-file)";
    }
    return client->nodes->count == 1 && !client->nodes->is_subset
               ? " (use --addr to select another node)"
               : "";
}

/* Sets `reason` to the server's error message or to the cause of the connection failure. */
static void describe_failure(const struct client *client, const struct attempt *attempt,
                             enum failure failure, struct nk_text *reason)
{
    struct nk_bytes text = status_details(attempt);
    const char *address = client_current_node(client)->address;

    /* The client's own deadline has expired. */
    if (attempt->unsent || nk_bytes_equal(text, nk_bytes_of_string("Deadline Exceeded"))) {
        /* The error of an earlier attempt is more informative, if there is one. */
        if (reason->size == 0) {
            nk_text_printf(reason, "no response from %s within %" PRIu64 " ms", address,
                           attempt->unsent ? attempt->handshake_ms : attempt->timeout_ms);
        }
        return;
    }
    nk_text_init(reason, reason->data, reason->capacity);
    if (nk_bytes_starts_with(text, nk_bytes_of_string(BAD_TLS_FILES))) {
        nk_text_add(reason,
                    "--ca-file contains no certificate, or --key-file does not match --cert-file");
        return;
    }
    if (failure == FAILURE_CONNECT) {
        /* Extract the cause from "failed to connect to all addresses; last error: ...: CAUSE". */
        for (size_t i = text.size; i > 1; i--) {
            if (text.data[i - 2] == ':' && text.data[i - 1] == ' ') {
                text = nk_bytes_of(text.data + i, text.size - i);
                break;
            }
        }
        nk_text_printf(reason, "cannot connect to %s: ", address);
    } else if (failure >= FAILURE_TRANSIENT && client->nodes->count > 1) {
        nk_text_printf(reason, "%s: ", address);
    }
    nk_text_add_escaped(reason, text);
    if (failure == FAILURE_CONNECT) {
        nk_text_add(reason, connection_hint(client, attempt));
    } else if (attempt->status == GRPC_STATUS_UNAUTHENTICATED && client->files.token == NULL &&
               client->files.secret == NULL) {
        nk_text_add(reason, " (use --token-file or --secret-file)");
    }
}

static enum client_result decode_response(const struct client *client,
                                          const struct client_method *method,
                                          const struct attempt *attempt,
                                          ProtobufCMessage **out_response, struct nk_text *reason)
{
    *out_response = NULL;
    grpc_byte_buffer_reader reader;
    if (attempt->message != NULL && grpc_byte_buffer_reader_init(&reader, attempt->message) != 0) {
        grpc_slice bytes = grpc_byte_buffer_reader_readall(&reader);
        *out_response = nk_unpack(
            method->response, nk_bytes_of(GRPC_SLICE_START_PTR(bytes), GRPC_SLICE_LENGTH(bytes)),
            client->arena);
        grpc_slice_unref(bytes);
        grpc_byte_buffer_reader_destroy(&reader);
    }
    if (*out_response == NULL) {
        nk_text_printf(reason, "%s sent an invalid response; check that it is a NoriKV node",
                       client_current_node(client)->address);
        return CLIENT_UNKNOWN;
    }
    return CLIENT_OK;
}

/* ---- Server streams ---- */

struct client_stream {
    /* A copy of the client whose current node remains the node of this stream. */
    struct client client;
    struct client_nodes nodes;
    const struct client_method *method;
    struct credentials credentials;
    grpc_completion_queue *queue;
    grpc_channel *channel;
    grpc_call *call;
    grpc_byte_buffer *request;
    grpc_metadata authorization;
    grpc_metadata_array initial;
    grpc_metadata_array trailing;

    /* Receives each message, and the final status. */
    struct attempt attempt;
    bool is_receiving;
    bool has_status;
};

static void start_stream_batch(struct client_stream *stream, const grpc_op *ops, size_t count,
                               void *tag)
{
    grpc_call_error error = grpc_call_start_batch(stream->call, ops, count, tag, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
}

struct client_stream *client_stream_open(const struct client *client,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request, struct nk_text *reason)
{
    nk_text_init(reason, reason->data, reason->capacity);
    if (!validate_addresses(client->nodes, reason)) {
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
    (void)setenv("GRPC_VERBOSITY", "NONE", 0);
    grpc_init();
    stream->queue = grpc_completion_queue_create_for_next(NULL);
    stream->channel = open_channel(client_current_node(client)->address, &stream->credentials);
    stream->call =
        grpc_channel_create_call(stream->channel, NULL, GRPC_PROPAGATE_DEFAULTS, stream->queue,
                                 grpc_slice_from_static_string(method->path), NULL,
                                 gpr_inf_future(GPR_CLOCK_REALTIME), NULL);
    grpc_slice bytes = grpc_slice_malloc(protobuf_c_message_get_packed_size(request));
    (void)protobuf_c_message_pack(request, GRPC_SLICE_START_PTR(bytes));
    stream->request = grpc_raw_byte_buffer_create(&bytes, 1);
    grpc_slice_unref(bytes);
    stream->authorization.key = grpc_slice_from_static_string("authorization");
    stream->authorization.value = grpc_slice_from_static_string(stream->credentials.authorization);

    /* This batch completes when the call has ended, because it also receives the status. */
    const grpc_op ops[] = {
        {.op = GRPC_OP_SEND_INITIAL_METADATA,
         .data.send_initial_metadata = {.count = stream->credentials.authorization[0] != '\0',
                                        .metadata = &stream->authorization}},
        {.op = GRPC_OP_SEND_MESSAGE, .data.send_message.send_message = stream->request},
        {.op = GRPC_OP_SEND_CLOSE_FROM_CLIENT},
        {.op = GRPC_OP_RECV_INITIAL_METADATA,
         .data.recv_initial_metadata.recv_initial_metadata = &stream->initial},
        {.op = GRPC_OP_RECV_STATUS_ON_CLIENT,
         .data.recv_status_on_client = {.trailing_metadata = &stream->trailing,
                                        .status = &stream->attempt.status,
                                        .status_details = &stream->attempt.details}},
    };
    start_stream_batch(stream, ops, NK_COUNT_OF(ops), &stream->has_status);
    return stream;
}

/* Waits for one of the two batches of a stream, and returns false on timeout. */
static bool poll_stream(struct client_stream *stream, gpr_timespec deadline)
{
    grpc_event event = grpc_completion_queue_next(stream->queue, deadline, NULL);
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
    enum failure failure = classify_failure(&stream->attempt);
    describe_failure(&stream->client, &stream->attempt, failure, reason);
    return stream->attempt.status == GRPC_STATUS_OUT_OF_RANGE ? CLIENT_STREAM_OUT_OF_RANGE
           : failure == FAILURE_CONNECT                       ? CLIENT_STREAM_UNREACHABLE
           : failure >= FAILURE_TRANSIENT                     ? CLIENT_STREAM_INTERRUPTED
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
    gpr_timespec deadline = deadline_after(timeout_ms);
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
        decode_response(&stream->client, stream->method, &stream->attempt, out_response, reason);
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
    (void)grpc_call_cancel(stream->call, NULL);
    grpc_completion_queue_shutdown(stream->queue);
    while (poll_stream(stream, gpr_inf_future(GPR_CLOCK_REALTIME))) {
    }
    release_attempt(&stream->attempt);
    grpc_byte_buffer_destroy(stream->request);
    grpc_metadata_array_destroy(&stream->initial);
    grpc_metadata_array_destroy(&stream->trailing);
    grpc_call_unref(stream->call);
    grpc_channel_destroy(stream->channel);
    grpc_completion_queue_destroy(stream->queue);
    credentials_deinit(&stream->credentials);
    grpc_shutdown_blocking();
    nk_free(stream);
    *stream_pointer = NULL;
}
