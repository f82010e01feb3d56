/* Implements client_call, which retries a call until it succeeds or its timeout expires. */

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/units.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/ctl/client/clock.h"

#include "connection.h"

/* An attempt gets at least this much time, unless less remains before the timeout. */
#define ATTEMPT_MIN_MS  ((uint64_t)100)

/* The limit for an attempt to read or write keys. It doubles after each timeout, to allow for a
 * large response on a slow link. Administrative methods have no such limit, because some take
 * long. */
#define DATA_ATTEMPT_MS ((uint64_t)5000)
#define DATA_SERVICE    "/norikv.v1.Kv/"

uint64_t client_attempt_timeout_ms(const struct client *client, uint64_t remaining_ms)
{
    return client->nodes->count == 1
               ? remaining_ms
               : nk_max_u64(remaining_ms / 2, nk_min_u64(remaining_ms, ATTEMPT_MIN_MS));
}

/* The last error of one node. */
struct node_error {
    char memory[CLIENT_ERROR_BYTES_MAX];
    struct nk_text text;
};

/* If the error of `last_node` terminated the call, sets `reason` to that error. Otherwise, sets
 * `reason` to the last error from each node that was tried. */
static void report_errors(const struct client *client, const struct node_error *errors,
                          size_t last_node, enum failure last_failure, struct nk_text *reason)
{
    for (size_t i = 0; i < client->nodes->count; i++) {
        bool relevant = last_failure >= FAILURE_TRANSIENT || i == last_node;
        if (relevant && errors[i].text.size > 0) {
            nk_text_printf(reason, "%s%s", reason->size > 0 ? "; " : "", errors[i].memory);
        }
    }
}

static struct attempt limit_attempt(const struct client *client, const struct client_method *method,
                                    uint64_t remaining_ms, uint64_t timeout_count)
{
    uint64_t share_ms = client_attempt_timeout_ms(client, remaining_ms);
    if (nk_bytes_starts_with(nk_bytes_of_string(method->path), nk_bytes_of_string(DATA_SERVICE))) {
        share_ms = nk_min_u64(share_ms, nk_backoff(DATA_ATTEMPT_MS, UINT32_MAX, timeout_count));
    }
    struct attempt attempt = {.timeout_ms =
                                  nk_max_u64(method->at_most_once ? remaining_ms : share_ms, 1)};
    attempt_limit_silence(&attempt, client);
    if (method->at_most_once && client->nodes->count > 1) {
        attempt.handshake_ms = nk_min_u64(attempt.handshake_ms, share_ms);
    }

    /* If the request cannot be sent again, it is better to wait for a silent node. */
    if (method->at_most_once && !method->is_resent_by_caller) {
        attempt.silence_ms = UINT64_MAX;
    }
    return attempt;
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
    struct retries retries = {.start_us = ctl_now_us()};
    struct connection *connection = NULL;
    uint64_t elapsed_ms = 0;
    uint64_t timeout_count = 0;

    /* Set once any attempt may have been applied. */
    bool outcome_unknown = false;
    enum client_result result;
    for (;;) {
        size_t index = client->nodes->current;
        struct client_node *node = client_current_node(client);
        struct attempt attempt =
            limit_attempt(client, method, client->timeout_ms - elapsed_ms, timeout_count);
        connection_acquire(&connection, client, credentials);
        attempt_start(&attempt, connection, credentials, method->path, request);
        (void)attempt_wait(&attempt, UINT64_MAX);
        attempt_finish(&attempt, method->streams && attempt.message != NULL);
        node->http_port = attempt.http_port != 0 ? attempt.http_port : node->http_port;
        if (attempt.cluster_id[0] != '\0') {
            memcpy(node->cluster_id, attempt.cluster_id, sizeof node->cluster_id);
        }
        if (attempt.message != NULL) {
            client->nodes->silent_count = 0;
            result = attempt_decode(client, node, method, &attempt, out_response, reason);
            attempt_close(&attempt);
            break;
        }
        enum failure failure = attempt_classify(&attempt);
        uint64_t pause_ms = retries_record(&retries, client, &attempt);
        attempt_describe(client, node, &attempt, &errors[index].text);
        timeout_count += attempt.status == GRPC_STATUS_DEADLINE_EXCEEDED;
        attempt_close(&attempt);
        outcome_unknown |= failure == FAILURE_OUTCOME_UNKNOWN || failure == FAILURE_INTERNAL;
        bool is_futile = retries_are_futile(&retries, client);
        bool may_retry = failure >= FAILURE_TRANSIENT &&
                         !(outcome_unknown && method->at_most_once) && !is_futile;
        if (may_retry) {
            elapsed_ms =
                nk_min_u64((ctl_now_us() - retries.start_us) / NK_US_PER_MS, client->timeout_ms);
            pause_ms = nk_min_u64(pause_ms, client->timeout_ms - elapsed_ms);
            (void)poll(NULL, 0, (int)pause_ms);
            elapsed_ms += pause_ms;
        }
        if (!may_retry || elapsed_ms == client->timeout_ms) {
            report_errors(client, errors, index, failure, reason);
            result = outcome_unknown && failure != FAILURE_CONDITION ? CLIENT_UNKNOWN
                     : is_futile && retries.has_tls_failure          ? CLIENT_REJECTED
                                                                     : attempt_result_of(failure);
            break;
        }
    }
    connection_release(&connection);
    nk_free(errors);
    return result;
}

static enum client_result call_with_credentials(const struct client *client,
                                                const struct client_method *method,
                                                const ProtobufCMessage *request,
                                                ProtobufCMessage **out_response,
                                                struct nk_text *reason)
{
    struct credentials credentials;
    if (!credentials_read(&client->files, &credentials, reason)) {
        credentials_deinit(&credentials);
        return CLIENT_REJECTED;
    }

    attempt_init_grpc();
    grpc_slice bytes = attempt_pack(request);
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

static bool has_reported_cluster(const struct client_nodes *nodes)
{
    bool found = false;
    for (size_t i = 0; i < nodes->count; i++) {
        found |= nodes->items[i].cluster_id[0] != '\0';
    }
    return found;
}

/* A gateway checks the cluster of every request, but a gateway of 0.12.0 ignores it. The client
 * therefore first sends harmless requests, until a node has reported its cluster. */
static bool verify_cluster(const struct client *client, struct nk_text *reason)
{
    static const struct client_method method = {
        .path = DATA_SERVICE "GetTime", .response = &norikv__v1__get_time_response__descriptor};
    const char *id = client->files.cluster;
    if (strlen(id) != NK_SHORT_ID_SIZE - 1 || id[strspn(id, "0123456789abcdef")] != '\0') {
        nk_text_add(reason, NK_CLUSTER_OPTION
                    " requires the 16 hexadecimal digits that the status command shows");
        return false;
    }
    const Norikv__V1__GetTimeRequest request = NORIKV__V1__GET_TIME_REQUEST__INIT;
    struct nk_arena arena;
    nk_arena_init(&arena, NK_KIB, NK_MIB);
    struct client probe = *client;
    probe.arena = &arena;
    enum client_result result = CLIENT_OK;
    for (size_t i = 0;
         i < client->nodes->count && result == CLIENT_OK && !has_reported_cluster(client->nodes);
         i++) {
        if (i > 0) {
            client_select_next_node(client);
        }
        ProtobufCMessage *response;
        result = call_with_credentials(&probe, &method, &request.base, &response, reason);
    }
    nk_arena_deinit(&arena);
    if (has_reported_cluster(client->nodes)) {
        nk_text_init(reason, reason->data, reason->capacity);
        return true;
    }
    if (result == CLIENT_OK) {
        nk_text_add(reason, "cannot check " NK_CLUSTER_OPTION
                            ", because the node runs a release before 0.13.0");
    }
    return false;
}

bool client_check_nodes(const struct client *client, struct nk_text *reason)
{
    return attempt_validate_addresses(client->nodes, reason) &&
           (client->files.cluster == NULL || has_reported_cluster(client->nodes) ||
            verify_cluster(client, reason));
}

enum client_result client_call(const struct client *client, const struct client_method *method,
                               const ProtobufCMessage *request, ProtobufCMessage **out_response,
                               struct nk_text *reason)
{
    nk_text_init(reason, reason->data, reason->capacity);
    return client_check_nodes(client, reason)
               ? call_with_credentials(client, method, request, out_response, reason)
               : CLIENT_REJECTED;
}
