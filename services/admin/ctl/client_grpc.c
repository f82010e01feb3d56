/* The client side of gRPC: its only home (tests/tidy/symbols.py).
 *
 * Each attempt has a channel of its own.  A channel that could not connect waits before it tries
 * again, and only while a call polls it; a new one connects at once. */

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

/* What gRPC says if it cannot load them. */
#define BAD_TLS_FILES    "empty address list"

#define HTTP_PORT_KEY    "norikv-http-port"

/* What one attempt came to. */
struct attempt {
    grpc_status_code status;
    grpc_slice details;
    grpc_byte_buffer *message; /* NULL: there is none */
    uint16_t http_port;
};

enum failure {
    FAILURE_CONDITION, /* the server's answer to if_match */
    FAILURE_LASTING,   /* nothing was written, and another attempt would change nothing */
    FAILURE_PASSING,   /* nothing was written, and another attempt may succeed */
    FAILURE_CONNECT,   /* the same: there is no connection */
    FAILURE_OPEN,      /* no answer: a write may have happened; another attempt may succeed */
};

/* How the text begins where the status alone does not tell.  The first four are the server's, the
 * others gRPC's own. */
static const struct {
    const char *text;
    enum failure failure;
} failure_texts[] = {
    {"NOT_LEADER", FAILURE_PASSING},        {"QUORUM_UNAVAILABLE", FAILURE_PASSING},
    {"OVERLOADED", FAILURE_PASSING},        {"SHARD_QUARANTINED", FAILURE_LASTING},
    {"RESTORING", FAILURE_LASTING},         {BAD_TLS_FILES, FAILURE_LASTING},
    {"failed to connect", FAILURE_CONNECT}, {"DNS resolution failed", FAILURE_CONNECT},
};

static void try(const struct client *client, const struct credentials *credentials,
                const struct client_method *method, grpc_slice request, uint64_t timeout_ms,
                struct attempt *out_attempt);
static grpc_channel *open_channel(const char *address, const struct credentials *credentials);
static uint16_t find_http_port(const grpc_metadata_array *metadata);
static enum failure classify(const struct attempt *attempt);
static void explain(const struct client *client, const struct attempt *attempt,
                    enum failure failure, struct nk_text *reason);
static enum client_result take(const struct client *client, const struct client_method *method,
                               const struct attempt *attempt, ProtobufCMessage **out_response,
                               struct nk_text *reason);
static void release(struct attempt *attempt);

enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               uint16_t *out_http_port, struct nk_text *reason)
{
    struct nk_config_address address;
    if (nk_config_address_parse(client->address, &address) != NK_OK) {
        nk_text_add(reason, client->address);
        nk_text_add(reason, ": an address is HOST:PORT");
        return CLIENT_REFUSED;
    }
    struct credentials credentials;
    if (!credentials_read(&client->files, &credentials, reason)) {
        credentials_deinit(&credentials);
        return CLIENT_REFUSED;
    }
    (void)setenv("GRPC_VERBOSITY", "NONE", 0); /* errors are told once, by us */
    grpc_init();
    grpc_slice bytes = grpc_slice_malloc(protobuf_c_message_get_packed_size(request));
    (void)protobuf_c_message_pack(request, GRPC_SLICE_START_PTR(bytes));

    struct nk_clock clock = env_posix_clock();
    uint64_t start_us = nk_mono_us(&clock);
    uint64_t passed_ms = 0;
    uint64_t retry = 0;
    bool is_open = false; /* an attempt may have written */
    enum client_result result = CLIENT_OK;
    for (bool again = true; again;) {
        uint64_t backoff_ms = nk_backoff(BACKOFF_FIRST_MS, BACKOFF_MAX_MS, retry++);
        struct attempt attempt;
        try(client, &credentials, method, bytes, client->timeout_ms - passed_ms, &attempt);
        passed_ms = (nk_mono_us(&clock) - start_us) / NK_US_PER_MS + backoff_ms;
        if (attempt.message != NULL) {
            nk_text_init(reason, reason->data, reason->capacity);
            result = take(client, method, &attempt, out_response, reason);
            again = false;
        } else {
            enum failure failure = classify(&attempt);
            explain(client, &attempt, failure, reason);
            is_open = is_open || failure == FAILURE_OPEN;
            result = failure == FAILURE_CONDITION ? CLIENT_CONDITION
                     : is_open                    ? CLIENT_UNKNOWN
                                                  : CLIENT_REFUSED;
            again = failure >= FAILURE_PASSING && passed_ms < client->timeout_ms &&
                    (failure != FAILURE_CONNECT || passed_ms < client->connect_ms);
        }
        if (out_http_port != NULL) {
            *out_http_port = attempt.http_port;
        }
        release(&attempt);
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
    /* Ends at the call's deadline.  Whether it went well, the status says. */
    (void)grpc_completion_queue_next(queue, gpr_inf_future(GPR_CLOCK_REALTIME), NULL);
}

static void try(const struct client *client, const struct credentials *credentials,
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
    grpc_byte_buffer *message = grpc_raw_byte_buffer_create(&request, 1); /* sending empties it */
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
    if (method->streams && out_attempt->message != NULL) { /* else the status says why not */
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
    /* A proxy of the environment is meant for the web, not for a node. */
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

static void release(struct attempt *attempt)
{
    if (attempt->message != NULL) {
        grpc_byte_buffer_destroy(attempt->message);
    }
    grpc_slice_unref(attempt->details);
}

/* ---- What it means ---- */

static struct nk_bytes details_of(const struct attempt *attempt)
{
    return nk_bytes_of(GRPC_SLICE_START_PTR(attempt->details), GRPC_SLICE_LENGTH(attempt->details));
}

static enum failure classify(const struct attempt *attempt)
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
        return FAILURE_OPEN;
    default:
        return FAILURE_LASTING;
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
        return " (does the node have TLS, and is --ca-file its authority?)";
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
    return " (--addr names another node)";
}

/* One line: what the server says, or why there is no connection. */
static void explain(const struct client *client, const struct attempt *attempt,
                    enum failure failure, struct nk_text *reason)
{
    struct nk_bytes text = details_of(attempt);
    if (nk_bytes_equal(text, nk_bytes_of_string("Deadline Exceeded"))) { /* the client's own */
        if (reason->size == 0) { /* else an earlier attempt has the reason */
            nk_text_add(reason, "no answer from ");
            nk_text_add(reason, client->address);
            nk_text_add(reason, " within ");
            nk_text_add_u64(reason, client->timeout_ms);
            nk_text_add(reason, " ms");
        }
        return;
    }
    nk_text_init(reason, reason->data, reason->capacity);
    if (nk_bytes_starts_with(text, nk_bytes_of_string(BAD_TLS_FILES))) {
        nk_text_add(reason,
                    "--ca-file has no certificate, or --key-file is not the key of --cert-file");
        return;
    }
    if (failure == FAILURE_CONNECT) {
        /* "failed to connect to all addresses; last error: ...: Connection refused" */
        for (size_t i = text.size; i > 1; i--) {
            if (text.data[i - 2] == ':' && text.data[i - 1] == ' ') {
                text = nk_bytes_of(text.data + i, text.size - i);
                break;
            }
        }
        nk_text_add(reason, "cannot connect to ");
        nk_text_add(reason, client->address);
        nk_text_add(reason, ": ");
    }
    nk_text_add_escaped(reason, text);
    if (failure == FAILURE_CONNECT) {
        nk_text_add(reason, hint_of(client, attempt));
    } else if (attempt->status == GRPC_STATUS_UNAUTHENTICATED && client->files.token == NULL &&
               client->files.secret == NULL) {
        nk_text_add(reason, " (--token-file, --secret-file)");
    }
}

static enum client_result take(const struct client *client, const struct client_method *method,
                               const struct attempt *attempt, ProtobufCMessage **out_response,
                               struct nk_text *reason)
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
        nk_text_add(reason, client->address);
        nk_text_add(reason, " does not answer as a NoriKV node");
        return CLIENT_UNKNOWN;
    }
    return CLIENT_OK;
}
