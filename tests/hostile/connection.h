#pragma once

/* A connection that carries gRPC calls, or one HTTP/1.1 call at a time. Unlike a client library, it
 * lets its owner choose the flow control window and the number of bytes to read. */

#include "tests/hostile/http_response.h"
#include "tests/hostile/methods.h"
#include "tests/hostile/tls_socket.h"

/* A zeroed connection is closed. */
struct connection {
    struct tls_socket socket;

    /* The HTTP/2 session, or NULL for HTTP/1.1. */
    struct nghttp2_session *session;

    struct call *http_call;
    struct http_response http_response;

    /* The number of bytes that connection_transfer may still read. */
    uint64_t read_allowance_bytes;
    bool has_sent;
};

static inline bool connection_is_open(const struct connection *connection)
{
    return connection->socket.ssl != nullptr;
}

/* Starts to connect. `window_bytes` is the HTTP/2 window for the responses. */
void connection_open(struct connection *connection, struct tls_network *network,
                     const struct sockaddr_in *address, enum protocol protocol,
                     uint32_t window_bytes);

/* Closes the connection without changing its calls. */
void connection_close(struct connection *connection);

/* Starts a call, which must outlive the connection. Returns false if too many frames are unsent, or
 * if the server accepts no further calls. */
bool connection_start_call(struct connection *connection, struct call *call,
                           const struct method *method, const char *token, uint64_t timeout_ms);

/* Must be called after the request of an open call has been extended. */
void connection_resume_call(struct connection *connection, const struct call *call);

/* Cancels an open call, which closes an HTTP/1.1 connection. */
void connection_cancel_call(struct connection *connection, const struct call *call);

/* Sends and receives without blocking. Returns whether it has transferred anything. If `may_send`
 * is false, the connection only prepares its next output, unless it still has to authenticate. */
bool connection_transfer(struct connection *connection, bool may_send);
