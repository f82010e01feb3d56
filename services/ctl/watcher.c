#include "services/ctl/watcher.h"

#include <poll.h>

#include "common/base/alloc.h"
#include "common/base/backoff.h"
#include "common/base/limits.h"
#include "services/ctl/clock.h"

/* A gateway sends a token at least every ten seconds, so a longer silence means that the gateway or
 * the connection is hung. */
#define SILENCE_MS_MAX    ((uint64_t)15000)

#define BACKOFF_FIRST_MS  ((uint64_t)20)
#define BACKOFF_MAX_MS    ((uint64_t)1000)

/* A response of many small events needs several times its encoded size when it is decoded. */
#define ARENA_CHUNK_BYTES ((size_t)(64 * NK_KIB))
#define ARENA_BYTES_MAX   (32 * NK_RESPONSE_BYTES_MAX)

static const struct client_method watch_method = {
    .path = "/norikv.v1.Kv/Watch",
    .response = &norikv__v1__watch_response__descriptor,
};

struct ctl_watcher {
    /* The timeouts of the client become `outage_ms` after the first response. */
    struct client client;
    uint64_t outage_ms;
    struct nk_arena arena;
    Norikv__V1__WatchRequest request;

    /* The last resume token, or empty. */
    struct nk_buf token;

    /* The current stream, or NULL, and whether it has delivered a response. */
    struct client_stream *stream;
    bool has_responded;

    /* The number of streams that have failed since one was last synced, and how many of the most
     * recent ones could not connect. */
    size_t failure_count;
    size_t unreachable_count;
};

static uint64_t now_ms(void)
{
    return ctl_now_us() / NK_US_PER_MS;
}

static uint64_t subtract_or_zero(uint64_t a, uint64_t b)
{
    return a > b ? a - b : 0;
}

struct ctl_watcher *ctl_watcher_open(const struct ctl_common *common,
                                     const Norikv__V1__WatchRequest *request, uint64_t outage_ms)
{
    struct ctl_watcher *watcher = nk_alloc_zero(1, sizeof *watcher);
    nk_arena_init(&watcher->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    watcher->client = ctl_client(common, &watcher->arena);
    watcher->outage_ms = outage_ms;
    watcher->request = *request;
    return watcher;
}

void ctl_watcher_close(struct ctl_watcher **watcher)
{
    client_stream_close(&(*watcher)->stream);
    nk_buf_deinit(&(*watcher)->token);
    nk_arena_deinit(&(*watcher)->arena);
    nk_free(*watcher);
    *watcher = NULL;
}

static bool open_stream(struct ctl_watcher *watcher, struct nk_text *reason)
{
    Norikv__V1__WatchRequest request = watcher->request;
    request.resume_token = (ProtobufCBinaryData){watcher->token.size, watcher->token.data};
    request.send_initial_state = request.send_initial_state && watcher->token.size == 0;
    watcher->stream = client_stream_open(&watcher->client, &watch_method, &request.base, reason);
    watcher->has_responded = false;
    return watcher->stream != NULL;
}

static void record_response(struct ctl_watcher *watcher, const Norikv__V1__WatchResponse *response)
{
    watcher->has_responded = true;
    watcher->client.timeout_ms = watcher->outage_ms;
    watcher->client.connect_ms = watcher->outage_ms;
    if (response->synced) {
        watcher->failure_count = 0;
    }
    if (response->resume_token.len > 0) {
        nk_buf_clear(&watcher->token);
        nk_buf_append(&watcher->token,
                      nk_bytes_of(response->resume_token.data, response->resume_token.len));
    }
}

/* Closes the failed stream and selects the next node. Pauses after every node has been tried. */
static void abandon_stream(struct ctl_watcher *watcher, enum client_stream_result result)
{
    client_stream_close(&watcher->stream);
    client_select_next_node(&watcher->client);
    watcher->unreachable_count =
        result == CLIENT_STREAM_UNREACHABLE ? watcher->unreachable_count + 1 : 0;
    size_t node_count = watcher->client.nodes->count;
    if (++watcher->failure_count % node_count == 0) {
        uint64_t pass = watcher->failure_count / node_count - 1;
        (void)poll(NULL, 0, (int)nk_backoff(BACKOFF_FIRST_MS, BACKOFF_MAX_MS, pass));
    }
}

static bool should_give_up(const struct ctl_watcher *watcher, uint64_t failing_ms)
{
    const struct client *client = &watcher->client;
    return failing_ms >= client->timeout_ms ||
           (watcher->unreachable_count >= client->nodes->count && failing_ms >= client->connect_ms);
}

enum ctl_watcher_result ctl_watcher_next(struct ctl_watcher *watcher, uint64_t deadline_us,
                                         const Norikv__V1__WatchResponse **out_response,
                                         struct nk_text *reason)
{
    const struct client *client = &watcher->client;
    uint64_t deadline_ms = deadline_us / NK_US_PER_MS;
    uint64_t outage_start_ms = now_ms();
    nk_arena_reset(&watcher->arena);
    nk_text_init(reason, reason->data, reason->capacity);
    while (now_ms() < deadline_ms) {
        uint64_t silence_ms = SILENCE_MS_MAX;
        if (watcher->stream == NULL) {
            if (!open_stream(watcher, reason)) {
                return CTL_WATCHER_FAILED;
            }
            uint64_t remaining_ms =
                subtract_or_zero(client->timeout_ms, now_ms() - outage_start_ms);
            silence_ms = nk_min_u64(silence_ms, client_attempt_timeout_ms(client, remaining_ms));
        }
        uint64_t wait_ms = nk_min_u64(silence_ms, subtract_or_zero(deadline_ms, now_ms()));
        ProtobufCMessage *message = NULL;
        enum client_stream_result result =
            client_stream_receive(watcher->stream, wait_ms, &message, reason);
        if (result == CLIENT_STREAM_MESSAGE) {
            *out_response = (const Norikv__V1__WatchResponse *)message;
            record_response(watcher, *out_response);
            return CTL_WATCHER_RESPONSE;
        }

        /* The credentials of an established stream may only be out of date. For example, a token
         * that is derived from the cluster secret expires after five minutes. A new stream reads
         * the credentials again. */
        if (result == CLIENT_STREAM_REJECTED ||
            (result == CLIENT_STREAM_UNAUTHENTICATED && !watcher->has_responded)) {
            return CTL_WATCHER_FAILED;
        }
        if (result == CLIENT_STREAM_IDLE && wait_ms < silence_ms) {
            break;
        }
        if (result == CLIENT_STREAM_IDLE) {
            nk_text_init(reason, reason->data, reason->capacity);
            nk_text_printf(reason, "no response from %s within %" PRIu64 " ms",
                           client_current_node(client)->address, silence_ms);
        }
        if (watcher->has_responded) {
            outage_start_ms = now_ms();
        }
        abandon_stream(watcher, result);
        if (result == CLIENT_STREAM_OUT_OF_RANGE ||
            (watcher->has_responded && watcher->token.size == 0)) {
            nk_buf_clear(&watcher->token);
            return CTL_WATCHER_GAP;
        }
        if (should_give_up(watcher, now_ms() - outage_start_ms)) {
            return CTL_WATCHER_FAILED;
        }
    }
    return CTL_WATCHER_DEADLINE;
}
