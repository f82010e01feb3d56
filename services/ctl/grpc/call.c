/* Implements client_call, which retries a call until it succeeds or its timeout expires.
 *
 * Each attempt uses a new channel. A channel that has failed to connect backs off before it
 * reconnects, and makes progress only while a call polls it, whereas a new channel connects
 * immediately. */

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/units.h"
#include "services/ctl/clock.h"

#include "attempt.h"

/* An attempt gets at least this much time, unless less remains before the timeout. */
#define ATTEMPT_MIN_MS ((uint64_t)100)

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
    uint64_t start_us = ctl_now_us();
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
        struct client_node *node = client_current_node(client);
        grpc_channel *channel = attempt_open_channel(node->address, credentials);
        attempt_start(&attempt, channel, credentials, method, request);
        attempt_finish(&attempt, method, node);
        grpc_channel_destroy(channel);
        if (attempt.message != NULL) {
            result = attempt_decode(client, method, &attempt, out_response, reason);
            attempt_release(&attempt);
            break;
        }
        enum failure failure = attempt_classify(&attempt);
        attempt_describe(client, &attempt, failure, &errors[client->nodes->current].text);
        attempt_release(&attempt);
        outcome_unknown |= failure == FAILURE_OUTCOME_UNKNOWN || failure == FAILURE_INTERNAL;
        consecutive_connect_failures =
            failure == FAILURE_CONNECT ? consecutive_connect_failures + 1 : 0;

        /* Pause only after every node has been tried. */
        uint64_t pause_ms = (attempts + 1) % node_count == 0
                                ? nk_backoff(CLIENT_BACKOFF_FIRST_MS, CLIENT_BACKOFF_MAX_MS, pass)
                                : 0;
        elapsed_ms = (ctl_now_us() - start_us) / NK_US_PER_MS + pause_ms;
        if (failure < FAILURE_TRANSIENT || (outcome_unknown && method->at_most_once) ||
            elapsed_ms >= client->timeout_ms ||
            (consecutive_connect_failures >= node_count && elapsed_ms >= client->connect_ms)) {
            report_errors(client, errors, failure, reason);
            result = outcome_unknown && failure != FAILURE_CONDITION ? CLIENT_UNKNOWN
                                                                     : attempt_result_of(failure);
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
    if (!attempt_validate_addresses(client->nodes, reason)) {
        return CLIENT_REJECTED;
    }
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
