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

#include "common/base/assert.h"
#include "common/base/units.h"
#include "common/config/config.h"
#include "common/env_posix/env_posix.h"
#include "proto/frame.h"
#include "common/base/backoff.h"

#define BACKOFF_FIRST_MS ((uint64_t)20)
#define BACKOFF_MAX_MS   ((uint64_t)500)

/* The error message with which gRPC reports that it cannot load the TLS files. */
#define BAD_TLS_FILES    "empty address list"

#define HTTP_PORT_KEY    "norikv-http-port"

/* The result of one attempt. */
struct attempt {
    grpc_status_code status;
    grpc_slice details;

    /* The response, or NULL. */
    grpc_byte_buffer *message;
    uint16_t http_port;
};

enum failure {
    /* A precondition such as if_match failed. */
    FAILURE_CONDITION,
    /* Nothing was written, and a retry would fail in the same way. */
    FAILURE_PERMANENT,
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
                        const struct client_method *method, grpc_slice request, uint64_t timeout_ms,
                        struct attempt *out_attempt);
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

enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               uint16_t *out_http_port, struct nk_text *reason)
{
    struct nk_config_address address;
    if (nk_config_address_parse(client->address, &address) != NK_OK) {
        nk_text_printf(reason, "%s: invalid address; expected HOST:PORT", client->address);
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

    struct nk_clock clock = env_posix_clock();
    uint64_t start_us = nk_mono_us(&clock);
    uint64_t elapsed_ms = 0;
    uint64_t retry = 0;

    /* Set once any attempt may have been applied. */
    bool outcome_unknown = false;
    enum client_result result = CLIENT_OK;
    for (bool again = true; again;) {
        uint64_t backoff_ms = nk_backoff(BACKOFF_FIRST_MS, BACKOFF_MAX_MS, retry++);
        struct attempt attempt;
        run_attempt(client, &credentials, method, bytes, client->timeout_ms - elapsed_ms, &attempt);
        elapsed_ms = (nk_mono_us(&clock) - start_us) / NK_US_PER_MS + backoff_ms;
        if (attempt.message != NULL) {
            nk_text_init(reason, reason->data, reason->capacity);
            result = decode_response(client, method, &attempt, out_response, reason);
            again = false;
        } else {
            enum failure failure = classify_failure(&attempt);
            describe_failure(client, &attempt, failure, reason);
            outcome_unknown = outcome_unknown || failure == FAILURE_OUTCOME_UNKNOWN;
            result = failure == FAILURE_CONDITION ? CLIENT_CONDITION
                     : outcome_unknown            ? CLIENT_UNKNOWN
                                                  : CLIENT_REJECTED;
            again = failure >= FAILURE_TRANSIENT && elapsed_ms < client->timeout_ms &&
                    (failure != FAILURE_CONNECT || elapsed_ms < client->connect_ms);
        }
        if (out_http_port != NULL) {
            *out_http_port = attempt.http_port;
        }
        release_attempt(&attempt);
        if (again) {
            (void)poll(NULL, 0, (int)backoff_ms);
        }
    }
    credentials_deinit(&credentials);
    grpc_slice_unref(bytes);
    grpc_shutdown_blocking();
    return result;
}

/* ---- One attempt ---- */

static void run_batch(grpc_call *call, grpc_completion_queue *queue, const grpc_op *ops,
                      size_t count)
{
    grpc_call_error error = grpc_call_start_batch(call, ops, count, NULL, NULL);
    NK_ASSERT(error == GRPC_CALL_OK);
    /* The wait is bounded by the call's deadline. Errors are reported through the call's status. */
    (void)grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_REALTIME), NULL);
}

static void run_attempt(const struct client *client, const struct credentials *credentials,
                        const struct client_method *method, grpc_slice request, uint64_t timeout_ms,
                        struct attempt *out_attempt)
{
    grpc_completion_queue *queue = grpc_completion_queue_create_for_next(NULL);
    grpc_channel *channel = open_channel(client->address, credentials);
    gpr_timespec deadline = gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC),
                                         gpr_time_from_millis((int64_t)timeout_ms, GPR_TIMESPAN));
    grpc_call *call =
        grpc_channel_create_call(channel, NULL, GRPC_PROPAGATE_DEFAULTS, queue,
                                 grpc_slice_from_static_string(method->path), NULL, deadline, NULL);
    grpc_byte_buffer *message = grpc_raw_byte_buffer_create(&request, 1);
    grpc_metadata_array initial;
    grpc_metadata_array trailing;
    grpc_metadata_array_init(&initial);
    grpc_metadata_array_init(&trailing);
    memset(out_attempt, 0, sizeof *out_attempt);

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
    ops[4].data.recv_message.recv_message = &out_attempt->message;
    run_batch(call, queue, ops, NK_COUNT_OF(ops));
    out_attempt->http_port = find_http_port(&initial);

    /* Cancel the stream after its first message. Without a message, wait for the error status. */
    if (method->streams && out_attempt->message != NULL) {
        (void)grpc_call_cancel(call, NULL);
    }
    memset(ops, 0, sizeof ops);
    ops[0].op = GRPC_OP_RECV_STATUS_ON_CLIENT;
    ops[0].data.recv_status_on_client.trailing_metadata = &trailing;
    ops[0].data.recv_status_on_client.status = &out_attempt->status;
    ops[0].data.recv_status_on_client.status_details = &out_attempt->details;
    run_batch(call, queue, ops, 1);

    grpc_byte_buffer_destroy(message);
    grpc_metadata_array_destroy(&initial);
    grpc_metadata_array_destroy(&trailing);
    grpc_call_unref(call);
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

static struct nk_bytes details_of(const struct attempt *attempt)
{
    return nk_bytes_of(GRPC_SLICE_START_PTR(attempt->details), GRPC_SLICE_LENGTH(attempt->details));
}

static enum failure classify_failure(const struct attempt *attempt)
{
    for (size_t i = 0; i < NK_COUNT_OF(failure_texts); i++) {
        if (nk_bytes_starts_with(details_of(attempt), nk_bytes_of_string(failure_texts[i].text))) {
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
        return FAILURE_OUTCOME_UNKNOWN;
    default:
        return FAILURE_PERMANENT;
    }
}

static bool has_text(const struct attempt *attempt, const char *text)
{
    struct nk_bytes details = details_of(attempt);
    return memmem(details.data, details.size, text, strlen(text)) != NULL;
}

static const char *hint_of(const struct client *client, const struct attempt *attempt)
{
    if (has_text(attempt, "Ssl handshake failed")) {
        return " (check that the node uses TLS and that --ca-file contains its CA certificate)";
    }
    if (has_text(attempt, "Peer name")) {
        return " (--addr must be a name or an address in the node's certificate)";
    }
    if (has_text(attempt, "Socket closed") || has_text(attempt, "reset by peer") ||
        has_text(attempt, "Broken pipe") || has_text(attempt, "TSI_")) {
        return client->files.ca != NULL || client->files.tls
                   ? " (a node with tls.client_ca_file needs a valid --cert-file)"
                   : " (a node with TLS needs --ca-file)";
    }
    return " (use --addr to select another node)";
}

/* Sets `reason` to the server's error message or to the cause of the connection failure. */
static void describe_failure(const struct client *client, const struct attempt *attempt,
                             enum failure failure, struct nk_text *reason)
{
    struct nk_bytes text = details_of(attempt);

    /* The client's own deadline has expired. */
    if (nk_bytes_equal(text, nk_bytes_of_string("Deadline Exceeded"))) {
        /* The error of an earlier attempt is more informative, if there is one. */
        if (reason->size == 0) {
            nk_text_printf(reason, "no response from %s within %" PRIu64 " ms", client->address,
                           client->timeout_ms);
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
        nk_text_printf(reason, "cannot connect to %s: ", client->address);
    }
    nk_text_add_escaped(reason, text);
    if (failure == FAILURE_CONNECT) {
        nk_text_add(reason, hint_of(client, attempt));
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
                       client->address);
        return CLIENT_UNKNOWN;
    }
    return CLIENT_OK;
}
