/* The event loop thread only queues references to the responses. The HTTP thread encodes one small
 * chunk at a time, when the client is ready for it, so JSON encoding never delays the event loop
 * and no client holds its own copy of a large value. */

#include "services/gateway/http/watch.h"

#include "common/base/alloc.h"
#include "common/base/units.h"
#include "common/service/mutex.h"

#include "services/gateway/http/call.h"
#include "services/gateway/http/watch_format.h"

struct queued_response {
    struct nk_list link;
    struct watch_response body;
};

struct event_stream {
    struct gateway_watch watch;
    struct gateway *gateway;
    struct nk_buf request;
    bool keys_only;

    /* The watch holds one reference, and the HTTP stream holds another. */
    _Atomic int ref_count;

    /* Only the watch's callbacks access these fields. `exchange` is NULL after the first response,
     * and `stream` is NULL until then. */
    struct nk_http_exchange *exchange;
    struct nk_http_stream *stream;

    /* The first of `responses` while the HTTP thread is encoding it with `writer`, or NULL. */
    struct queued_response *current;
    struct http_watch_writer writer;

    /* Protects the remaining fields. */
    struct nk_mutex lock;

    /* The unsent responses, oldest first. */
    struct nk_list responses;

    /* Set when the watch has closed, after which `err` and `text` do not change. */
    bool has_ended;
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
};

static void free_response(struct queued_response *response)
{
    nk_list_remove(&response->link);
    watch_response_deinit(&response->body);
    nk_free(response);
}

static void free_responses(struct event_stream *events)
{
    NK_LIST_FOR_EACH_SAFE (struct queued_response, response, &events->responses, link) {
        free_response(response);
    }
}

static void unref_event_stream(struct event_stream *events)
{
    if (atomic_fetch_sub(&events->ref_count, 1) > 1) {
        return;
    }
    free_responses(events);
    nk_mutex_deinit(&events->lock);
    nk_buf_deinit(&events->request);
    nk_free(events);
}

/* ---- Callbacks of the HTTP stream (HTTP thread) ---- */

static bool read_next_chunk(void *ctx, struct nk_buf *out)
{
    struct event_stream *events = ctx;
    if (events->current == NULL) {
        nk_mutex_lock(&events->lock);
        bool has_ended = events->has_ended;
        if (!has_ended || gateway_watch_is_resumable(events->err)) {
            events->current = NK_LIST_FIRST(struct queued_response, &events->responses, link);
        }
        nk_mutex_unlock(&events->lock);
        if (events->current == NULL) {
            if (has_ended) {
                http_watch_write_error(events->err, events->text, out);
            }
            return !has_ended;
        }
        http_watch_writer_init(&events->writer, &events->current->body, events->keys_only);
    }
    enum http_watch_progress progress = http_watch_write_chunk(&events->writer, out);
    if (progress == HTTP_WATCH_COMPLETE) {
        gateway_watch_consumed(events->gateway, &events->watch, events->current->body.size);
        nk_mutex_lock(&events->lock);
        free_response(events->current);
        nk_mutex_unlock(&events->lock);
        events->current = NULL;
    } else if (progress == HTTP_WATCH_MALFORMED) {
        nk_log_error(gateway_log(events->gateway), "gateway.watch",
                     "received a malformed watch event",
                     NK_LOG_TEXT("action", "closed an HTTP watch"));
    }
    return progress != HTTP_WATCH_MALFORMED;
}

static void handle_stream_closed(void *ctx)
{
    struct event_stream *events = ctx;
    nk_mutex_lock(&events->lock);
    free_responses(events);
    nk_mutex_unlock(&events->lock);
    gateway_watch_close(events->gateway, &events->watch);
    unref_event_stream(events);
}

/* ---- Callbacks of the watch (event loop thread) ---- */

static void start_event_stream(struct event_stream *events)
{
    /* X-Accel-Buffering prevents nginx from holding back the events. */
    static const struct nk_http_field fields[] = {{"Cache-Control", "no-store"},
                                                  {"X-Accel-Buffering", "no"}};
    const struct nk_http_response response = {.status = 200,
                                              .content_type = "text/event-stream",
                                              .fields = fields,
                                              .field_count = NK_COUNT_OF(fields)};
    const struct nk_http_stream_source source = {
        .read = read_next_chunk, .closed = handle_stream_closed, .ctx = events};
    atomic_fetch_add(&events->ref_count, 1);
    events->stream = events->exchange->ops->respond_stream(events->exchange, &response, &source);
    events->exchange = NULL;
}

static void queue_watch_response(struct gateway_watch *watch, const struct watch_response *body)
{
    struct event_stream *events = NK_CONTAINER_OF(watch, struct event_stream, watch);
    struct queued_response *response = nk_alloc_zero(1, sizeof *response);
    response->body = watch_response_clone(body);
    nk_list_init(&response->link);
    nk_mutex_lock(&events->lock);
    nk_list_append(&events->responses, &response->link);
    nk_mutex_unlock(&events->lock);
    if (events->exchange != NULL) {
        start_event_stream(events);
    } else {
        events->stream->wake(events->stream);
    }
}

/* The heartbeat of a key watch is an empty response. */
static void queue_heartbeat(struct gateway_watch *watch, struct nk_bytes)
{
    struct event_stream *events = NK_CONTAINER_OF(watch, struct event_stream, watch);
    nk_mutex_lock(&events->lock);
    bool is_idle = nk_list_empty(&events->responses);
    nk_mutex_unlock(&events->lock);
    if (is_idle) {
        queue_watch_response(watch, &(struct watch_response){0});
    }
}

static void end_event_stream(struct event_stream *events, enum nk_err err)
{
    nk_mutex_lock(&events->lock);
    events->has_ended = true;
    events->err = err;
    memcpy(events->text, events->watch.text, sizeof events->text);
    nk_mutex_unlock(&events->lock);
    events->stream->release(events->stream);
}

/* Also runs on the HTTP thread if the gateway rejects the watch immediately. */
static void handle_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct event_stream *events = NK_CONTAINER_OF(watch, struct event_stream, watch);
    if (events->exchange != NULL) {
        http_call_respond_error(events->exchange, err, watch->text);
    } else {
        end_event_stream(events, err);
    }
    unref_event_stream(events);
}

void http_watch_serve(struct gateway *gateway, struct nk_http_exchange *exchange)
{
    struct event_stream *events = nk_alloc_zero(1, sizeof *events);
    atomic_init(&events->ref_count, 1);
    nk_mutex_init(&events->lock);
    nk_list_init(&events->responses);
    struct http_header last_event_id;
    last_event_id.value = exchange->ops->header(exchange, "Last-Event-ID", &last_event_id.count);
    struct nk_text reason;
    nk_text_init(&reason, events->text, sizeof events->text);
    if (!http_watch_read_request(nk_bytes_of_string(exchange->query), &last_event_id,
                                 &events->request, &events->keys_only, &reason)) {
        http_call_respond_error(exchange, NK_INVALID, events->text);
        unref_event_stream(events);
        return;
    }
    events->gateway = gateway;
    events->exchange = exchange;
    events->watch.kind = GATEWAY_WATCH_KEYS;
    events->watch.message = nk_buf_bytes(&events->request);
    events->watch.responded = queue_watch_response;
    events->watch.heartbeat = queue_heartbeat;
    events->watch.closed = handle_watch_closed;
    http_call_read_caller(exchange, &events->watch.caller);
    gateway_watch_open(gateway, &events->watch);
}
