#pragma once

/* A server stream of states, of which only the latest counts.  At most one message is being sent,
 * and one waits; a newer one replaces it.  So a client that reads slowly, or not at all, costs two
 * messages of memory, and gets the latest state when it reads on.
 *
 * The owner has a reference until rpc_stream_finish, gRPC until its last event; releasing the last
 * reference calls `release`. */

#include "services/gateway/grpc/internal.h"

struct rpc_stream {
    /* Set by the owner before begin. */
    void (*closed)(struct rpc_stream *stream);  /* the call is over: event thread, once; the
                                                   * owner ends the stream if it has not */
    void (*release)(struct rpc_stream *stream); /* any thread; frees it */
    grpc_metadata *metadata; /* sent before the first message; borrowed until release; NULL: none */

    struct gateway_grpc *front;
    grpc_call *call;
    struct rpc_tag closed_tag;
    struct rpc_tag sent_tag;
    struct rpc_tag ended_tag;
    int cancelled;

    _Atomic(grpc_byte_buffer *) next; /* offered and not on its way; NULL: nothing */
    _Atomic(const char *) end_text;   /* NULL: not ended; set after end_err */
    enum nk_err end_err;
    _Atomic bool sending;      /* the thread that set it owns the fields below */
    bool begun;                /* the initial metadata has been sent */
    grpc_byte_buffer *current; /* on its way */
    _Atomic int holder_count;
};

/* Takes the call over. */
void rpc_stream_start(struct rpc_stream *stream, struct gateway_grpc *front, grpc_call *call);

/* Any thread, one at a time, before end.  Takes the message. */
void rpc_stream_send_latest(struct rpc_stream *stream, grpc_byte_buffer *message);

/* Any thread, once: what was offered and has not left is dropped.  `text` is a constant.  The
 * stream must not be touched afterwards. */
void rpc_stream_finish(struct rpc_stream *stream, enum nk_err err, const char *text);
