#include "services/ctl/watcher.h"

#include "common/base/alloc.h"
#include "common/base/limits.h"
#include "common/base/map.h"
#include "proto/binary.h"
#include "services/ctl/client/clock.h"

/* A response of many small events needs several times its encoded size when it is decoded. */
#define ARENA_CHUNK_BYTES ((size_t)(64 * NK_KIB))
#define ARENA_BYTES_MAX   (32 * NK_RESPONSE_BYTES_MAX)

static const struct client_method watch_method = {
    .path = "/norikv.v1.Kv/Watch",
    .response = &norikv__v1__watch_response__descriptor,
};

struct ctl_watcher {
    struct client client;
    struct nk_arena arena;
    struct client_stream *stream;

    /* The request for the next call, which refers to `token`. */
    Norikv__V1__WatchRequest request;
    bool wants_initial_state;

    /* The last resume token, or empty. */
    struct nk_buf token;

    /* Whether a response has been returned since the start or the last gap, and whether the
     * current call has sent `synced`. */
    bool has_started;
    bool is_synced;

    /* The time by which the first response must arrive, or UINT64_MAX once it has. */
    uint64_t deadline_us;

    /* Maps the keys of the events that a new call could repeat to their latest versions, which are
     * allocated from `versions`. */
    struct nk_map delivered;
    struct nk_arena versions;
};

struct ctl_watcher *ctl_watcher_open(const struct ctl_common *common,
                                     const Norikv__V1__WatchRequest *request)
{
    struct ctl_watcher *watcher = nk_alloc_zero(1, sizeof *watcher);
    nk_arena_init(&watcher->arena, ARENA_CHUNK_BYTES, ARENA_BYTES_MAX);
    nk_arena_init(&watcher->versions, ARENA_CHUNK_BYTES, 0);
    nk_map_init(&watcher->delivered);
    watcher->client = ctl_client(common, &watcher->arena);
    watcher->deadline_us =
        ctl_now_us() + nk_min_u64(watcher->client.timeout_ms, UINT32_MAX) * NK_US_PER_MS;
    watcher->request = *request;
    watcher->request.heartbeat_interval_ms = CLIENT_HEARTBEAT_MS;
    watcher->wants_initial_state = request->send_initial_state;
    watcher->stream = client_stream_open(&watcher->client, &watch_method, &watcher->request.base);
    return watcher;
}

void ctl_watcher_close(struct ctl_watcher **watcher)
{
    client_stream_close(&(*watcher)->stream);
    nk_buf_deinit(&(*watcher)->token);
    nk_map_deinit(&(*watcher)->delivered);
    nk_arena_deinit(&(*watcher)->versions);
    nk_arena_deinit(&(*watcher)->arena);
    nk_free(*watcher);
    *watcher = NULL;
}

static void set_token(struct ctl_watcher *watcher, struct nk_bytes token)
{
    nk_buf_clear(&watcher->token);
    nk_buf_append(&watcher->token, token);
    watcher->request.resume_token = nk_binary_of(nk_buf_bytes(&watcher->token));
    watcher->request.send_initial_state = watcher->wants_initial_state && token.size == 0;
}

static void forget_delivered_events(struct ctl_watcher *watcher)
{
    nk_map_deinit(&watcher->delivered);
    nk_map_init(&watcher->delivered);
    nk_arena_reset(&watcher->versions);
}

/* Records an event, and returns false if it has been delivered before. */
static bool record_event(struct ctl_watcher *watcher, const Norikv__V1__KeyValue *kv)
{
    if (kv == NULL || kv->version == NULL) {
        return true;
    }
    Norikv__V1__Version *last = nk_map_get(&watcher->delivered, nk_bytes_of_binary(kv->key));
    if (last == NULL) {
        last = nk_arena_alloc(&watcher->versions, sizeof *last);
        (void)nk_map_put(&watcher->delivered, nk_bytes_of_binary(kv->key), last);
    } else if (!watcher->is_synced && kv->version->index <= last->index) {
        return false;
    }
    *last = *kv->version;
    return true;
}

static void accept_response(struct ctl_watcher *watcher, Norikv__V1__WatchResponse *response)
{
    /* The initial state precedes the first token. It is not in order, and is never resumed. */
    if (watcher->token.size > 0) {
        size_t count = 0;
        for (size_t i = 0; i < response->n_events; i++) {
            if (record_event(watcher, response->events[i]->kv)) {
                response->events[count++] = response->events[i];
            }
        }
        response->n_events = count;
    }
    watcher->has_started = true;
    watcher->is_synced |= response->synced;
    watcher->deadline_us = UINT64_MAX;
    if (response->resume_token.len > 0) {
        set_token(watcher, nk_bytes_of_binary(response->resume_token));
        client_stream_reset_backoff(watcher->stream);

        /* A token before `synced` may be older than events that an earlier call delivered. */
        if (watcher->is_synced) {
            forget_delivered_events(watcher);
        }
    }
}

enum ctl_watcher_result ctl_watcher_next(struct ctl_watcher *watcher,
                                         const Norikv__V1__WatchResponse **out_response,
                                         struct nk_text *reason)
{
    nk_text_init(reason, reason->data, reason->capacity);
    for (;;) {
        nk_arena_reset(&watcher->arena);
        ProtobufCMessage *message = NULL;
        enum client_stream_result result =
            client_stream_receive(watcher->stream, watcher->deadline_us, &message, reason);
        if (result == CLIENT_STREAM_MESSAGE) {
            Norikv__V1__WatchResponse *response = (Norikv__V1__WatchResponse *)message;
            if (response->n_events == 0 && !response->synced && response->resume_token.len == 0) {
                continue;
            }
            accept_response(watcher, response);
            *out_response = response;
            return CTL_WATCHER_RESPONSE;
        }
        if (result == CLIENT_STREAM_DEADLINE && reason->size == 0) {
            nk_text_printf(reason, "%s did not start the watch within %" PRIu64 " ms",
                           client_current_node(&watcher->client)->address,
                           watcher->client.timeout_ms);
        }
        if (result == CLIENT_STREAM_DEADLINE || result == CLIENT_STREAM_FAILED) {
            return CTL_WATCHER_FAILED;
        }
        watcher->is_synced = false;
        if (watcher->has_started &&
            (result == CLIENT_STREAM_OUT_OF_RANGE || watcher->token.size == 0)) {
            watcher->has_started = false;
            set_token(watcher, (struct nk_bytes){0});
            forget_delivered_events(watcher);
            return CTL_WATCHER_GAP;
        }
    }
}
