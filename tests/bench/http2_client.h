#pragma once

/* A minimal HTTP/2 client (RFC 9113) that makes unary gRPC calls to one method without TLS.
 *
 * The client does not decode response headers. A call has succeeded if the server sent a message
 * before the trailers, because a failed unary call has no message. Flow control is applied only to
 * the connection, so each request must fit in one frame and in the initial window of a stream. */

#include "common/base/buf.h"

enum http2_event {
    HTTP2_MESSAGE,
    HTTP2_TRAILERS,
    HTTP2_RESET,
};

struct http2_client {
    /* The caller sets these fields before http2_client_connect. The strings must be shorter than
     * 127 bytes, and `authorization` may be NULL. `on_event` is also called for streams that have
     * already ended. */
    const char *path;
    const char *authorization;
    void (*on_event)(struct http2_client *client, uint32_t stream_id, enum http2_event event);

    /* The socket, or -1 after the connection has been closed. */
    int fd;

    /* The limit on open streams. It is 0 until the server's settings have arrived. */
    uint32_t streams_max;
    uint32_t open_streams;
    uint64_t send_window_bytes;

    /* Set when the first call has added the constant headers to the server's HPACK table. */
    bool headers_indexed;
    struct nk_buf input;
    struct nk_buf output;
};

/* Connects to an address of the form IPV4:PORT. Returns false and sets errno on failure. */
bool http2_client_connect(struct http2_client *client, const char *address);
void http2_client_deinit(struct http2_client *client);

/* Returns whether the stream limit, the send window and the output buffer allow another call. */
bool http2_client_can_call(const struct http2_client *client, size_t request_bytes);

/* Queues a call. Stream IDs must be odd and increasing, but need not be consecutive. */
void http2_client_call(struct http2_client *client, uint32_t stream_id, struct nk_bytes request,
                       uint64_t timeout_ms);

/* Queues a reset of a stream. */
void http2_client_cancel(struct http2_client *client, uint32_t stream_id);

/* Frees the slot of one stream. Call it once for each call that has ended or been canceled. */
void http2_client_release_stream(struct http2_client *client);

/* Writes as much of the queued output as the socket accepts without blocking. */
void http2_client_send(struct http2_client *client);

/* Reads without blocking and reports the events. Sets `fd` to -1 if the connection was closed. */
void http2_client_receive(struct http2_client *client);
