/* Two threads can try to send concurrently: the owner, when it queues a message or finishes the
 * stream, and the worker, when the previous send completes. Only the thread that sets `sending`
 * proceeds. It checks the queue again after clearing the flag, so that no message is missed. */

#include "services/gateway/grpc/stream.h"

#include <grpc/byte_buffer.h>

#include "common/base/assert.h"
#include "common/base/units.h"
#include "services/gateway/grpc/batch.h"

/* The owner, the close event and the status event each hold a reference. */
#define INITIAL_REFERENCES 3

static void flush_stream(struct frontend_stream *stream);
static void send_message(struct frontend_stream *stream, grpc_byte_buffer *message);
static void send_status(struct frontend_stream *stream, const char *text);
static void stream_closed(struct frontend_tag *tag, bool ok);
static void stream_sent(struct frontend_tag *tag, bool ok);
static void status_sent(struct frontend_tag *tag, bool ok);
static void stream_unref(struct frontend_stream *stream);

void frontend_stream_start(struct frontend_stream *stream)
{
    frontend_call_drop_message(&stream->base);
    stream->closed_tag.event = stream_closed;
    stream->sent_tag.event = stream_sent;
    stream->status_tag.event = status_sent;
    atomic_init(&stream->next, NULL);
    atomic_init(&stream->status_text, NULL);
    atomic_init(&stream->sending, false);
    atomic_init(&stream->ref_count, INITIAL_REFERENCES);
    stream->metadata_sent = false;
    stream->current = NULL;
    frontend_receive_close(stream->base.grpc, &stream->canceled, &stream->closed_tag);
}

void frontend_stream_send_latest(struct frontend_stream *stream, grpc_byte_buffer *message)
{
    grpc_byte_buffer *replaced = atomic_exchange(&stream->next, message);
    if (replaced != NULL) {
        grpc_byte_buffer_destroy(replaced);
    }
    flush_stream(stream);
    nk_poller_wake(&stream->base.worker->poller);
}

void frontend_stream_finish(struct frontend_stream *stream, enum nk_err err, const char *text)
{
    stream->status_err = err;
    atomic_store(&stream->status_text, text);
    flush_stream(stream);
    nk_poller_wake(&stream->base.worker->poller);
    stream_unref(stream);
}

static void flush_stream(struct frontend_stream *stream)
{
    while (atomic_load(&stream->next) != NULL || atomic_load(&stream->status_text) != NULL) {
        if (atomic_exchange(&stream->sending, true)) {
            return;
        }
        const char *status_text = atomic_load(&stream->status_text);
        if (status_text != NULL) {
            /* `sending` stays set, because nothing may be sent after the status. */
            send_status(stream, status_text);
            return;
        }
        grpc_byte_buffer *message = atomic_exchange(&stream->next, NULL);
        if (message != NULL) {
            send_message(stream, message);
            return;
        }
        atomic_store(&stream->sending, false);
    }
}

static void send_message(struct frontend_stream *stream, grpc_byte_buffer *message)
{
    struct frontend_batch batch = {0};
    if (!stream->metadata_sent) {
        frontend_batch_send_metadata(&batch, stream->metadata);
        stream->metadata_sent = true;
    }
    frontend_batch_send_message(&batch, message);
    stream->current = message;
    atomic_store(&stream->base.is_waiting, true);
    frontend_batch_start(&batch, stream->base.grpc, &stream->sent_tag);
}

static void send_status(struct frontend_stream *stream, const char *text)
{
    struct frontend_batch batch = {0};
    if (!stream->metadata_sent) {
        frontend_batch_send_metadata(&batch, stream->metadata);
    }
    grpc_slice details = grpc_slice_from_static_string(text);
    frontend_batch_send_status(&batch, stream->status_err, &details, NULL);
    frontend_batch_start(&batch, stream->base.grpc, &stream->status_tag);
}

static void stream_closed(struct frontend_tag *tag, bool ok)
{
    /* This operation always succeeds. */
    (void)ok;
    struct frontend_stream *stream = NK_CONTAINER_OF(tag, struct frontend_stream, closed_tag);
    frontend_call_finish(&stream->base);
    stream->closed(stream);
    stream_unref(stream);
}

static void stream_sent(struct frontend_tag *tag, bool ok)
{
    /* If the send failed, the client has disconnected and the close event will follow. */
    (void)ok;
    struct frontend_stream *stream = NK_CONTAINER_OF(tag, struct frontend_stream, sent_tag);
    grpc_byte_buffer_destroy(stream->current);
    stream->current = NULL;
    if (atomic_load(&stream->next) == NULL) {
        nk_charge_set_output(&stream->base.stream.charge, 0);
    }
    atomic_store(&stream->base.is_waiting, false);
    atomic_store(&stream->sending, false);
    flush_stream(stream);
}

static void status_sent(struct frontend_tag *tag, bool ok)
{
    (void)ok;
    stream_unref(NK_CONTAINER_OF(tag, struct frontend_stream, status_tag));
}

static void stream_unref(struct frontend_stream *stream)
{
    if (atomic_fetch_sub(&stream->ref_count, 1) > 1) {
        return;
    }
    NK_ASSERT(stream->current == NULL);
    grpc_byte_buffer *unsent = atomic_load(&stream->next);
    if (unsent != NULL) {
        grpc_byte_buffer_destroy(unsent);
    }
    frontend_call_free(&stream->base);
}
