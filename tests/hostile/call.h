#pragma once

/* The state that a flow shares with the connection of a call. Neither side calls the other when
 * the state changes, because the flow visits its calls in each iteration. */

#include "common/base/buf.h"

constexpr size_t GRPC_PREFIX_BYTES = 5;

enum call_state {
    CALL_IDLE,
    CALL_OPEN,
    CALL_ENDED,
};

struct call {
    enum call_state state;
    int32_t stream_id;

    /* The bytes to send, of which the connection has taken `taken_bytes`. */
    struct nk_buf request;
    size_t taken_bytes;

    /* Whether the stream is half-closed after `request`. */
    bool is_request_complete;

    /* The connection appends the response to this buffer, unless it is NULL. */
    struct nk_buf *response;
    bool has_response;
    bool has_failed;

    /* The start of the server's error message. */
    char error[200];
};

/* Returns up to `size` further bytes of the request. */
struct nk_bytes call_take_request(struct call *call, size_t size);

/* Appends text to the error message. */
void call_add_error(struct call *call, struct nk_bytes text);

/* Appends the prefix of a gRPC message, and returns the offset for message_end. */
size_t message_begin(struct nk_buf *out);
void message_end(struct nk_buf *out, size_t offset);

/* Removes the first gRPC message from `stream`. Returns false if that message is incomplete. */
bool message_take(struct nk_bytes *stream, struct nk_bytes *out_message);
