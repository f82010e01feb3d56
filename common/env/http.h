#pragma once

/* The interface between an HTTP server and a role's request handlers, which keeps the handlers
 * independent of the HTTP library. common/ops_http implements the exchanges, and the gateway's HTTP
 * frontend implements a handler. */

#include "common/base/buf.h"
#include "common/base/endpoint.h"

struct nk_http_field {
    const char *name;

    /* A header whose value contains CR or LF is omitted from the response. */
    const char *value;
};

struct nk_http_response {
    /* The status code, from 200 to 599. */
    unsigned status;

    /* The Content-Type header, or NULL to omit it. */
    const char *content_type;

    /* Additional headers. */
    const struct nk_http_field *fields;
    size_t field_count;

    /* The response body. It must also be set for HEAD requests and 304 responses, for which only
     * its length is sent. */
    struct nk_bytes body;
};

/* The body of a response that the handler produces incrementally. The stream buffers one chunk at a
 * time. Its functions may be called on any thread, but not concurrently. */
struct nk_http_stream {
    /* Sends a copy of `chunk`, which must not be empty. The previous chunk must have been drained.
     * The chunk is discarded if the stream has closed. */
    void (*write)(struct nk_http_stream *stream, struct nk_bytes chunk);

    /* Completes the body with a copy of `last_chunk`, which may be empty. The previous chunk need
     * not have been drained. The handler must call this function exactly once, even if the stream
     * has closed, and must not use the stream afterward. */
    void (*end)(struct nk_http_stream *stream, struct nk_bytes last_chunk);
};

/* The callbacks of a stream. They run on the HTTP thread and must not block. */
struct nk_http_stream_observer {
    /* Called when the server has consumed a chunk, so that the handler may write the next one. */
    void (*drained)(void *ctx);

    /* The final callback. It is called when the body is complete, the client has disconnected or
     * the server is closed. A disconnect is detected only when a chunk is sent, so the handler must
     * write periodically. */
    void (*closed)(void *ctx);
    void *ctx;
};

/* A request and its response. The exchange is valid until the handler responds. The path and the
 * query contain no spaces or control characters. */
struct nk_http_exchange {
    const struct nk_http_exchange_ops *ops;
    const char *method;

    /* The path without the query, still percent-encoded. */
    const char *path;

    /* The raw query without the '?', or "" if there is no query. */
    const char *query;

    /* The body, which is empty during begin(). */
    struct nk_bytes body;
    struct nk_endpoint peer;

    /* The common name of a valid client certificate, or NULL. */
    const char *certificate_name;

    /* Reserved for the handler. */
    void *user;
};

struct nk_http_exchange_ops {
    /* Returns the trimmed value of the first header called `name`, ignoring case, and stores the
     * number of such headers in *out_count. The value is valid until the response is sent, and its
     * `data` is NULL if the header is absent. Must be called from a handler callback. */
    struct nk_bytes (*header)(struct nk_http_exchange *exchange, const char *name,
                              size_t *out_count);

    /* Sends a copy of the response, after which the handler must not use the exchange. May be
     * called on any thread. */
    void (*respond)(struct nk_http_exchange *exchange, const struct nk_http_response *response);

    /* Sends a response with a JSON body such as {"error": "no such key", "code": "NOT_FOUND"}. */
    void (*respond_error)(struct nk_http_exchange *exchange, unsigned status, const char *code,
                          const char *message, const struct nk_http_field *fields,
                          size_t field_count);

    /* Appends the values of all headers called `name`, separated by commas, as RFC 9110 specifies
     * for a list-valued header. Must be called from begin() or request(). */
    void (*join_headers)(struct nk_http_exchange *exchange, const char *name, struct nk_buf *out);

    /* Ends the wait that the handler's wait() callback began. The server then authorizes and routes
     * the request again, and the handler must not use the exchange. May be called on any thread. */
    void (*retry)(struct nk_http_exchange *exchange);

    /* Starts a streamed response whose first chunk is `response->body`, and sets *out_stream before
     * any callback runs. If too many streams are open, sends an error response instead and returns
     * false. In both cases, the handler must not use the exchange afterward. May be called on any
     * thread, but not from begin(). */
    bool (*respond_stream)(struct nk_http_exchange *exchange,
                           const struct nk_http_response *response,
                           const struct nk_http_stream_observer *observer,
                           struct nk_http_stream **out_stream);
};

/* The callbacks run on the HTTP thread and must not block. */
struct nk_http_handler {
    /* Called when the request headers have arrived. Returns false if the route does not belong to
     * this handler. Otherwise the handler either responds immediately, which discards the body, or
     * sets *out_body_max (initially 0) to the largest body that it accepts.
     *
     * request() is not called if the body is too large (413) or the client disconnects, so begin()
     * must not allocate anything that would need to be freed. */
    bool (*begin)(void *ctx, struct nk_http_exchange *exchange, size_t *out_body_max);

    /* Called when the whole request has arrived. The handler must respond exactly once, and may do
     * so later from any thread. If the handler never responds, the connection stays open
     * indefinitely. */
    void (*request)(void *ctx, struct nk_http_exchange *exchange);

    void *ctx;

    /* Authorizes a request for /settings, or a request for a token-protected monitoring route that
     * does not include the token. Returns true if the client is a user with permission to read the
     * route. Otherwise, sends an error response and returns false. If this callback is NULL, the
     * handler does not support user authentication, and all of its routes require the token.
     *
     * If the users are still being loaded, the callback may return false without responding. */
    bool (*authorize)(void *ctx, struct nk_http_exchange *exchange);

    /* Called instead of request() if authorize() returned false without responding. The handler
     * must either respond or call retry(), exactly once, and may do so later from any thread. */
    void (*wait)(void *ctx, struct nk_http_exchange *exchange);
};
