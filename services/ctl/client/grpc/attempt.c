#include "attempt.h"

#include <grpc/byte_buffer_reader.h>
#include <grpc/grpc_security.h>
#include <stdio.h>
#include <stdlib.h>

#include "common/base/units.h"
#include "common/config/config.h"
#include "proto/frame.h"

/* The error message with which gRPC reports that it cannot load the TLS files. */
#define BAD_TLS_FILES "empty address list"

#define HTTP_PORT_KEY "norikv-http-port"

/* Message prefixes that distinguish failures with the same status code. The uppercase prefixes
 * are part of the public protocol. The others come from gRPC, which has no codes for them, except
 * for the gateway's internal error. */
static const struct {
    const char *text;
    enum failure failure;
} failure_texts[] = {
    {"NOT_LEADER", FAILURE_TRANSIENT},        {"QUORUM_UNAVAILABLE", FAILURE_TRANSIENT},
    {"OVERLOADED", FAILURE_TRANSIENT},        {"DISK_FULL", FAILURE_TRANSIENT},
    {"SHARD_QUARANTINED", FAILURE_PERMANENT}, {"RESTORING", FAILURE_PERMANENT},
    {BAD_TLS_FILES, FAILURE_PERMANENT},       {"AWAITING_RESTORE", FAILURE_PERMANENT},
    {"failed to connect", FAILURE_CONNECT},   {"DNS resolution failed", FAILURE_CONNECT},
    {"internal error, id", FAILURE_INTERNAL},
};

/* ---- Making the call ---- */

void attempt_init_grpc(void)
{
    /* Suppress gRPC's own logging, because norikvctl reports errors itself. */
    (void)setenv("GRPC_VERBOSITY", "NONE", 0);
    grpc_init();
}

bool attempt_validate_addresses(const struct client_nodes *nodes, struct nk_text *reason)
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

gpr_timespec attempt_deadline_after(uint64_t timeout_ms)
{
    return gpr_time_add(gpr_now(GPR_CLOCK_MONOTONIC),
                        gpr_time_from_millis((int64_t)timeout_ms, GPR_TIMESPAN));
}

grpc_channel *attempt_open_channel(const char *address, const struct credentials *credentials)
{
    /* Ignore HTTP proxies from the environment, which are intended for web traffic. */
    static char http_proxy[] = GRPC_ARG_ENABLE_HTTP_PROXY;
    static char local_pool[] = GRPC_ARG_USE_LOCAL_SUBCHANNEL_POOL;
    static char name_override[] = GRPC_SSL_TARGET_NAME_OVERRIDE_ARG;
    static char authority_key[] = GRPC_ARG_DEFAULT_AUTHORITY;

    /* The authority must match the server name, and the gateway reports the authority as its own
     * address. Port 0 prevents that, because the server name need not lead to this node. */
    const char *server_name = credentials->server_name;
    char authority[300];
    (void)snprintf(authority, sizeof authority, "%s:0", server_name != NULL ? server_name : "");
    grpc_arg args[] = {
        {.type = GRPC_ARG_INTEGER, .key = http_proxy, .value.integer = 0},
        {.type = GRPC_ARG_INTEGER, .key = local_pool, .value.integer = 1},
        /* The cast is safe, because gRPC copies the string. */
        {.type = GRPC_ARG_STRING,
         .key = name_override,
         .value.string = (char *)(uintptr_t)server_name},
        {.type = GRPC_ARG_STRING, .key = authority_key, .value.string = authority},
    };
    grpc_channel_args all = {.num_args = NK_COUNT_OF(args) - (server_name == NULL ? 2 : 0),
                             .args = args};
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

void attempt_read_metadata(struct attempt *attempt)
{
    const grpc_metadata_array *metadata = &attempt->initial_metadata;
    for (size_t i = 0; i < metadata->count; i++) {
        const grpc_metadata *entry = &metadata->metadata[i];
        struct nk_bytes value =
            nk_bytes_of(GRPC_SLICE_START_PTR(entry->value), GRPC_SLICE_LENGTH(entry->value));
        uint64_t port = 0;
        if (grpc_slice_str_cmp(entry->key, HTTP_PORT_KEY) == 0 && nk_text_parse_u64(value, &port) &&
            port <= UINT16_MAX) {
            attempt->http_port = (uint16_t)port;
        } else if (grpc_slice_str_cmp(entry->key, NK_CLUSTER_METADATA_KEY) == 0 &&
                   value.size == NK_SHORT_ID_SIZE - 1) {
            memcpy(attempt->cluster_id, value.data, value.size);
        }
    }
}

grpc_slice attempt_pack(const ProtobufCMessage *message)
{
    grpc_slice bytes = grpc_slice_malloc(protobuf_c_message_get_packed_size(message));
    (void)protobuf_c_message_pack(message, GRPC_SLICE_START_PTR(bytes));
    return bytes;
}

void attempt_prepare_request(struct attempt *attempt, grpc_slice authorization, const char *cluster,
                             grpc_slice request, grpc_op out_ops[ATTEMPT_REQUEST_OPS])
{
    attempt->request = grpc_raw_byte_buffer_create(&request, 1);
    attempt->metadata[0].key = grpc_slice_from_static_string(NK_CLUSTER_METADATA_KEY);
    attempt->metadata[0].value = grpc_slice_from_static_string(cluster != NULL ? cluster : "");
    attempt->metadata[1].key = grpc_slice_from_static_string("authorization");
    attempt->metadata[1].value = authorization;
    size_t first = cluster != NULL ? 0 : 1;
    size_t end = GRPC_SLICE_IS_EMPTY(authorization) ? 1 : 2;
    const grpc_op ops[ATTEMPT_REQUEST_OPS] = {
        {.op = GRPC_OP_SEND_INITIAL_METADATA,
         .data.send_initial_metadata = {.count = end - first,
                                        .metadata = &attempt->metadata[first]}},
        {.op = GRPC_OP_SEND_MESSAGE, .data.send_message.send_message = attempt->request},
        {.op = GRPC_OP_SEND_CLOSE_FROM_CLIENT},
        {.op = GRPC_OP_RECV_INITIAL_METADATA,
         .data.recv_initial_metadata.recv_initial_metadata = &attempt->initial_metadata},
        {.op = GRPC_OP_RECV_MESSAGE, .data.recv_message.recv_message = &attempt->message},
    };
    memcpy(out_ops, ops, sizeof ops);
}

grpc_op attempt_status_op(struct attempt *attempt)
{
    return (grpc_op){
        .op = GRPC_OP_RECV_STATUS_ON_CLIENT,
        .data.recv_status_on_client = {.trailing_metadata = &attempt->trailing_metadata,
                                       .status = &attempt->status,
                                       .status_details = &attempt->details}};
}

void attempt_destroy_call(struct attempt *attempt)
{
    grpc_byte_buffer_destroy(attempt->request);
    grpc_metadata_array_destroy(&attempt->initial_metadata);
    grpc_metadata_array_destroy(&attempt->trailing_metadata);
    grpc_call_unref(attempt->call);
    grpc_slice_unref(attempt->metadata[1].value);
}

void attempt_release(struct attempt *attempt)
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

static enum failure classify_status(grpc_status_code status, struct nk_bytes details)
{
    for (size_t i = 0; i < NK_COUNT_OF(failure_texts); i++) {
        if (nk_bytes_starts_with(details, nk_bytes_of_string(failure_texts[i].text))) {
            return failure_texts[i].failure;
        }
    }
    switch (status) {
    case GRPC_STATUS_FAILED_PRECONDITION:
    case GRPC_STATUS_ALREADY_EXISTS:
    case GRPC_STATUS_NOT_FOUND:
        return FAILURE_CONDITION;
    case GRPC_STATUS_UNAVAILABLE:
    case GRPC_STATUS_DEADLINE_EXCEEDED:
    case GRPC_STATUS_CANCELLED:
    case GRPC_STATUS_INTERNAL:
    case GRPC_STATUS_UNKNOWN:
        return FAILURE_OUTCOME_UNKNOWN;
    default:
        return FAILURE_PERMANENT;
    }
}

enum failure attempt_classify(const struct attempt *attempt)
{
    return attempt->unsent ? FAILURE_TRANSIENT
                           : classify_status(attempt->status, status_details(attempt));
}

enum client_result attempt_result_of(enum failure failure)
{
    static const enum client_result results[] = {
        [FAILURE_CONDITION] = CLIENT_CONDITION, [FAILURE_PERMANENT] = CLIENT_REJECTED,
        [FAILURE_INTERNAL] = CLIENT_UNKNOWN,    [FAILURE_TRANSIENT] = CLIENT_UNAVAILABLE,
        [FAILURE_CONNECT] = CLIENT_UNAVAILABLE, [FAILURE_OUTCOME_UNKNOWN] = CLIENT_UNKNOWN,
    };
    return results[failure];
}

enum client_result client_result_of_status(int code, const char *message)
{
    if (code == GRPC_STATUS_OK) {
        return CLIENT_OK;
    }
    return attempt_result_of(classify_status((grpc_status_code)code, nk_bytes_of_string(message)));
}

static bool details_contain(const struct attempt *attempt, const char *text)
{
    struct nk_bytes details = status_details(attempt);
    return memmem(details.data, details.size, text, strlen(text)) != NULL;
}

bool attempt_has_timed_out(const struct attempt *attempt)
{
    return nk_bytes_equal(status_details(attempt), nk_bytes_of_string("Deadline Exceeded"));
}

/* Returns whether the server sent a TLS alert after the client had finished its handshake, which is
 * how TLS 1.3 rejects a client certificate. For other read errors, gRPC reports the cause. */
static bool is_certificate_rejected(const struct attempt *attempt)
{
    return details_contain(attempt, "Endpoint read failed") || details_contain(attempt, "TSI_");
}

bool attempt_is_tls_failure(const struct attempt *attempt)
{
    return attempt_classify(attempt) == FAILURE_CONNECT &&
           (attempt->has_tls_mismatch || is_certificate_rejected(attempt) ||
            details_contain(attempt, "Ssl handshake failed") ||
            details_contain(attempt, "Peer name"));
}

bool attempt_was_disconnected(const struct attempt *attempt)
{
    return attempt_classify(attempt) == FAILURE_CONNECT &&
           (details_contain(attempt, "Socket closed") ||
            details_contain(attempt, "reset by peer") || details_contain(attempt, "Broken pipe"));
}

static const char *connection_hint(const struct client *client, const struct attempt *attempt)
{
    if (details_contain(attempt, "certificate verify failed")) {
        return " (the node's certificate has expired, or --ca-file does not contain its CA "
               "certificate)";
    }
    if (details_contain(attempt, "Ssl handshake failed")) {
        return " (check that the node uses TLS and that --ca-file contains its CA certificate)";
    }
    if (details_contain(attempt, "Peer name")) {
        return " (--addr must be a name or an address in the node's certificate)";
    }
    if (details_contain(attempt, "http1.x server")) {
        /* nginx responds with HTTP/1 to plaintext on a port that requires TLS. */
        return credentials_use_tls(&client->files)
                   ? " (this is an HTTP port; --addr requires the gRPC port)"
                   : " (this is an HTTP port, or a proxy that requires TLS; specify the gRPC port "
                     "in --addr, or specify --ca-file)";
    }
    bool uses_tls = credentials_use_tls(&client->files);
    if (attempt->has_tls_mismatch) {
        return uses_tls ? " (the node does not use TLS)"
                        : " (the node uses TLS; specify --ca-file)";
    }
    if (is_certificate_rejected(attempt) || (uses_tls && attempt_was_disconnected(attempt))) {
        return " (a node with tls.client_ca_file requires a valid certificate in --cert-file)";
    }
    return client->nodes->count == 1 && !client->nodes->is_subset
               ? " (use --addr to select another node)"
               : "";
}

void attempt_describe(const struct client *client, const struct client_node *node,
                      const struct attempt *attempt, struct nk_text *reason)
{
    enum failure failure = attempt_classify(attempt);
    struct nk_bytes text = status_details(attempt);
    const char *address = node->address;
    if (attempt->silent_ms != 0 || attempt_has_timed_out(attempt)) {
        /* The error of an earlier attempt is more informative, if there is one. */
        if (reason->size == 0) {
            nk_text_printf(reason, "no response from %s within %" PRIu64 " ms", address,
                           attempt->silent_ms != 0 ? attempt->silent_ms : attempt->timeout_ms);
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
    nk_text_add_printable(reason, text);
    if (failure == FAILURE_CONNECT) {
        nk_text_add(reason, connection_hint(client, attempt));
    } else if (attempt->status == GRPC_STATUS_UNAUTHENTICATED && client->files.token == NULL &&
               client->files.secret == NULL) {
        nk_text_add(reason, " (use --token-file or --secret-file)");
    }
}

enum client_result attempt_decode(const struct client *client, const struct client_node *node,
                                  const struct client_method *method, const struct attempt *attempt,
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
        nk_text_init(reason, reason->data, reason->capacity);
        nk_text_printf(reason, "%s sent an invalid response; check that it is a NoriKV node",
                       node->address);
        return CLIENT_UNKNOWN;
    }
    return CLIENT_OK;
}
