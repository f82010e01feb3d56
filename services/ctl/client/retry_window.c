#include "services/ctl/client/retry_window.h"

#include <poll.h>

#include "common/base/units.h"
#include "proto/norikv/v1/kv.pb-c.h"
#include "services/ctl/client/clock.h"

/* The time is requested again after this interval, because the local clock drifts. */
#define READING_VALID_US  (60 * NK_US_PER_SEC)

/* The cached time is behind by the delay of the response, so the window is extended by this
 * much. */
#define RESPONSE_DELAY_MS ((uint64_t)1000)

#define ARENA_CHUNK_BYTES ((size_t)256)

/* The latest response of Kv.GetTime. `time_ms` is 0 if the call was rejected. */
static struct {
    bool is_valid;
    uint64_t received_us;
    uint64_t time_ms;
    uint64_t window_ms_max;
} reading;

/* A rejected call is not an error. The write is then sent without a window, and either succeeds or
 * reports the cause itself, such as missing credentials. The next write requests the time again. */
static bool read_cluster_time(const struct client *client, struct nk_text *reason)
{
    static const struct client_method method = {
        .path = "/norikv.v1.Kv/GetTime",
        .response = &norikv__v1__get_time_response__descriptor,
    };
    struct nk_arena arena;
    nk_arena_init(&arena, ARENA_CHUNK_BYTES, 0);
    struct client reader = *client;
    reader.arena = &arena;
    Norikv__V1__GetTimeRequest request = NORIKV__V1__GET_TIME_REQUEST__INIT;
    ProtobufCMessage *message = NULL;
    enum client_result result = client_call(&reader, &method, &request.base, &message, reason);
    const Norikv__V1__GetTimeResponse *response = (const Norikv__V1__GetTimeResponse *)message;
    reading.is_valid = result == CLIENT_OK;
    reading.received_us = ctl_now_us();
    reading.time_ms = result == CLIENT_OK ? response->time_ms : 0;
    reading.window_ms_max = result == CLIENT_OK ? response->idempotency_ttl_ms : UINT64_MAX;
    nk_arena_deinit(&arena);
    return !client_result_is_transient(result);
}

bool ctl_retry_window_open(const struct client *client, struct ctl_retry_window *window,
                           struct nk_text *reason)
{
    bool is_cached = reading.is_valid && ctl_now_us() - reading.received_us < READING_VALID_US;
    if (!is_cached && !read_cluster_time(client, reason)) {
        return false;
    }
    uint64_t now_us = ctl_now_us();
    uint64_t now_ms = reading.time_ms + (now_us - reading.received_us) / NK_US_PER_MS;
    uint64_t length_ms = nk_min_u64(window->duration_ms + RESPONSE_DELAY_MS, reading.window_ms_max);
    window->until_ms = reading.time_ms != 0 ? now_ms + length_ms : 0;
    window->end_us = now_us + nk_min_u64(window->duration_ms, length_ms) * NK_US_PER_MS;
    return true;
}

bool ctl_retry_window_handle_error(const char *message)
{
    bool is_rejection =
        nk_bytes_starts_with(nk_bytes_of_string(message), nk_bytes_of_string("RETRY_WINDOW"));
    reading.is_valid = reading.is_valid && !is_rejection;
    return is_rejection;
}

static enum client_result
write_within_window(const struct client *client, struct ctl_retry_window *window,
                    const struct client_method *method, const ProtobufCMessage *request,
                    uint64_t *retry_until_ms, ProtobufCMessage **out_response,
                    struct nk_text *reason)
{
    uint64_t deadline_us = ctl_now_us() + client->timeout_ms * NK_US_PER_MS;
    struct client limited = *client;
    for (uint64_t rejections = 0;; rejections++) {
        if (!window->is_fixed && !ctl_retry_window_open(&limited, window, reason)) {
            return CLIENT_UNAVAILABLE;
        }
        *retry_until_ms = window->until_ms;
        limited.timeout_ms = ctl_remaining_ms(nk_min_u64(deadline_us, window->end_us));
        enum client_result result = client_call(&limited, method, request, out_response, reason);
        window->is_fixed |= result == CLIENT_UNKNOWN;
        if (result != CLIENT_REJECTED || !ctl_retry_window_handle_error(reason->data)) {
            return result;
        }
        uint64_t pause_ms = client_backoff_ms(rejections);
        if (window->is_fixed || pause_ms >= ctl_remaining_ms(deadline_us)) {
            return window->is_fixed ? CLIENT_UNKNOWN : CLIENT_UNAVAILABLE;
        }
        (void)poll(NULL, 0, (int)pause_ms);
        limited.timeout_ms = ctl_remaining_ms(deadline_us);
    }
}

enum client_result ctl_retry_window_call(const struct client *client,
                                         struct ctl_retry_window *window,
                                         const struct client_method *method,
                                         const ProtobufCMessage *request, uint64_t *retry_until_ms,
                                         ProtobufCMessage **out_response, struct nk_text *reason)
{
    client_keep_connection(true);
    enum client_result result =
        write_within_window(client, window, method, request, retry_until_ms, out_response, reason);
    client_keep_connection(false);
    return result;
}
