#pragma once

/* A server stream that delivers only the latest state. At most one message is in flight and one is
 * queued, and a newer message replaces the queued one. A slow client therefore uses memory for at
 * most two messages, and receives the latest state when it resumes reading.
 *
 * The owner holds a reference until frontend_stream_finish, and gRPC holds references until its
 * last event. Dropping the last reference frees the call, on any thread. */

#include "services/gateway/grpc/internal.h"

struct frontend_stream {
    struct frontend_call base;

    /* The owner sets `closed` and `metadata` before frontend_stream_start. */

    /* Called once, on the worker's thread, when the call has closed. The owner must then
     * finish the stream if it has not already done so. */
    void (*closed)(struct frontend_stream *stream);

    /* Optional initial metadata, which must outlive the stream. */
    grpc_metadata *metadata;

    struct frontend_tag closed_tag;
    struct frontend_tag sent_tag;
    struct frontend_tag status_tag;
    int canceled;

    /* The queued message, or NULL. */
    _Atomic(grpc_byte_buffer *) next;

    /* The status message, or NULL until the stream is finished. It is written after
     * `status_err`. */
    _Atomic(const char *) status_text;
    enum nk_err status_err;

    /* The thread that sets this flag owns `metadata_sent` and `current`. */
    _Atomic bool sending;
    bool metadata_sent;

    /* The message in flight. */
    grpc_byte_buffer *current;
    _Atomic int ref_count;
};

void frontend_stream_start(struct frontend_stream *stream);

/* Queues a message and takes ownership of it. May be called on any thread before
 * frontend_stream_finish, but not concurrently. */
void frontend_stream_send_latest(struct frontend_stream *stream, grpc_byte_buffer *message);

/* Finishes the stream and drops the queued message. `text` must be a static string. Call it exactly
 * once, on any thread, and do not access the stream afterward. */
void frontend_stream_finish(struct frontend_stream *stream, enum nk_err err, const char *text);
