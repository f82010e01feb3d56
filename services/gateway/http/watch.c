/* The event loop thread only queues the packed responses. The HTTP thread encodes one at a time,
 * when the client is ready for it, so JSON encoding never delays the event loop and a slow client
 * holds only one encoded response. */

#include "services/gateway/http/watch.h"

#include "common/base/alloc.h"
#include "common/base/units.h"

#include "services/gateway/http/call.h"
#include "services/gateway/http/watch_format.h"

struct queued_response {
    struct nk_mpsc_node node;
    size_t size;
    uint8_t packed[];
};

struct event_stream {
    struct gateway_watch watch;
    struct gateway *gateway;
    struct nk_buf request;
    bool keys_only;

    /* The watch holds one reference, and the HTTP stream holds another. */
    _Atomic int ref_count;

    /* Only the watch's callbacks access these fields. `exchange` is NULL after the first response,
     * and `stream` is NULL unless the server has accepted the stream. */
    struct nk_http_exchange *exchange;
    struct nk_http_stream *stream;

    struct nk_mpsc queue;

    /* The responses that the HTTP thread has taken from `queue`, oldest first. */
    struct nk_mpsc_node *taken;

    /* Set when the watch has closed, after `err` and `text` have been written. */
    _Atomic bool has_ended;
    enum nk_err err;
    char text[GATEWAY_TEXT_BYTES_MAX];
};

/* Returns the oldest queued response, which the caller must free, or NULL. */
static struct queued_response *dequeue_response(struct event_stream *events)
{
    struct nk_mpsc_node *node =
        events->taken != NULL ? events->taken : nk_mpsc_take_all(&events->queue);
    if (node == NULL) {
        return NULL;
    }
    events->taken = node->next;
    return NK_CONTAINER_OF(node, struct queued_response, node);
}

static void unref_event_stream(struct event_stream *events)
{
    if (atomic_fetch_sub(&events->ref_count, 1) > 1) {
        return;
    }
    struct queued_response *response;
    while ((response = dequeue_response(events)) != NULL) {
        nk_free(response);
    }
    nk_buf_deinit(&events->request);
    nk_free(events);
}

/* ---- Callbacks of the HTTP stream (HTTP thread) ---- */

static bool read_next_event(void *ctx, struct nk_buf *out)
{
    struct event_stream *events = ctx;
    if (atomic_load(&events->has_ended)) {
        http_watch_write_error(events->err, events->text, out);
        return false;
    }
    struct queued_response *response = dequeue_response(events);
    if (response != NULL) {
        http_watch_write_response(nk_bytes_of(response->packed, response->size), events->keys_only,
                                  out);
        gateway_watch_consumed(events->gateway, &events->watch, response->size);
        nk_free(response);
    }
    return true;
}

static void handle_stream_closed(void *ctx)
{
    struct event_stream *events = ctx;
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
    const struct nk_http_stream_source source = {read_next_event, handle_stream_closed, events};
    atomic_fetch_add(&events->ref_count, 1);
    events->stream = events->exchange->ops->respond_stream(events->exchange, &response, &source);
    events->exchange = NULL;
    if (events->stream == NULL) {
        atomic_fetch_sub(&events->ref_count, 1);
        gateway_watch_close(events->gateway, &events->watch);
    }
}

static void queue_watch_response(struct gateway_watch *watch, struct nk_bytes packed)
{
    struct event_stream *events = NK_CONTAINER_OF(watch, struct event_stream, watch);
    struct queued_response *response = nk_alloc(sizeof *response + packed.size);
    response->size = packed.size;
    if (packed.size > 0) {
        memcpy(response->packed, packed.data, packed.size);
    }
    (void)nk_mpsc_push(&events->queue, &response->node);
    if (events->exchange != NULL) {
        start_event_stream(events);
    } else if (events->stream != NULL) {
        events->stream->wake(events->stream);
    }
}

/* Also runs on the HTTP thread if the gateway rejects the watch immediately. */
static void handle_watch_closed(struct gateway_watch *watch, enum nk_err err)
{
    struct event_stream *events = NK_CONTAINER_OF(watch, struct event_stream, watch);
    if (events->exchange != NULL) {
        http_call_respond_error(events->exchange, err, watch->text);
    } else if (events->stream != NULL) {
        events->err = err;
        memcpy(events->text, watch->text, sizeof events->text);
        atomic_store(&events->has_ended, true);
        events->stream->release(events->stream);
    }
    unref_event_stream(events);
}

void http_watch_serve(struct gateway *gateway, struct nk_http_exchange *exchange)
{
    struct event_stream *events = nk_alloc_zero(1, sizeof *events);
    atomic_init(&events->ref_count, 1);
    nk_mpsc_init(&events->queue);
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
    events->watch.changed = queue_watch_response;
    events->watch.closed = handle_watch_closed;
    http_call_read_caller(exchange, &events->watch.caller);
    gateway_watch_open(gateway, &events->watch);
}
