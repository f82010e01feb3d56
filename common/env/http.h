#pragma once

/* The interface between an HTTP server and a role's request handlers, which keeps the handlers
 * independent of the HTTP library. common/http implements the exchanges, and the gateway's HTTP
 * frontend implements a handler. */

#include "common/base/buf.h"
#include "common/base/certificate.h"
#include "common/base/endpoint.h"
#include "common/base/err.h"

/* See common/accounts/accounts.h. */
struct nk_account;
struct nk_charge;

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
     * its length is sent. The server escapes the control characters that a JSON body contains
     * because of nk_json.defers_escapes. */
    struct nk_bytes body;
};

/* Produces the body of a streamed response. The callbacks run on the HTTP thread and must not
 * block. */
struct nk_http_stream_source {
    /* Appends the next chunk to `out`, or nothing if no data is available, in which case the server
     * waits for wake(). Returns false if the body is complete after this chunk. The server asks for
     * a chunk only when it has sent the previous one. Chunks are charged without waiting for
     * memory, so they should not exceed 64 KiB. */
    bool (*read)(void *ctx, struct nk_buf *out);

    /* The final callback. It is called when the body is complete, the client has disconnected or
     * the server is closed. */
    void (*closed)(void *ctx);
    void *ctx;

    /* Set if the body ends by itself. The server then treats it like any other response: the charge
     * of the exchange stays open, and the client may close its sending direction. */
    bool is_finite;
};

/* The handler's reference to a streamed response. It remains valid after the stream has closed. Its
 * functions may be called on any thread. */
struct nk_http_stream {
    /* Makes the server call read() again. */
    void (*wake)(struct nk_http_stream *stream);

    /* Wakes the stream for the last time and drops the reference. From then on, read() must either
     * append data or return false. The handler must call this function exactly once. */
    void (*release)(struct nk_http_stream *stream);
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

    /* Whether the client has connected to the gRPC port instead of the HTTP port. */
    bool is_on_rpc_port;

    /* The common name of a valid client certificate, or NULL. */
    const char *certificate_name;

    /* The Unix time at which that certificate expires, or 0 if there is no certificate. */
    uint64_t certificate_expires_ms;
    struct nk_certificate_origin certificate_origin;

    /* The account of the connection, and the charge of the exchange, which is NULL until identify()
     * has returned. The server charges the body and the response. The handler may add to the
     * charge. The server closes it when it has sent the response, or when it has started an endless
     * stream for a request without a body. */
    struct nk_account *account;
    struct nk_charge *charge;

    /* begin() may set the number of copies that the handler will make of the body. */
    size_t body_copies;

    /* identify() may set this callback for a route that has its own format of errors. It then sends
     * the response if the body is too large (NK_TOO_LARGE) or does not fit (NK_BUSY). */
    void (*reject)(struct nk_http_exchange *exchange, enum nk_err err);

    /* request() and wait() may set this callback. The server calls it at most once, on the HTTP
     * thread, if the charge is reclaimed. It may run concurrently with the response or after it.
     * The handler must still respond, but the connection is closed. */
    void (*cancel)(struct nk_http_exchange *exchange);

    /* request() may set this flag for a request that has no timeout. The server then also cancels
     * the request if the client closes its sending direction before the response. */
    bool cancels_on_disconnect;

    /* Reserved for the handler. The server passes `state` to nk_free when the exchange has ended,
     * and the other fields can hold the result of identify(). */
    void *state;
    uint64_t user;
    uint8_t credential[40];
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

    /* Sends the status and the headers of `response`, and then reads the body from `source`. The
     * handler must not use the exchange afterward. May be called on any thread, but not from
     * begin(). */
    struct nk_http_stream *(*respond_stream)(struct nk_http_exchange *exchange,
                                             const struct nk_http_response *response,
                                             const struct nk_http_stream_source *source);

    /* Schedules `build` on the HTTP thread, so that the calling thread does not have to encode a
     * large response. `build` is called exactly once, even if the client has disconnected, and must
     * call respond() or respond_error(). May be called on any thread, but not from begin(). */
    void (*defer)(struct nk_http_exchange *exchange,
                  void (*build)(struct nk_http_exchange *exchange));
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

    /* Assigns the account to the client's user, before authorize() and begin(). It is not called
     * for probes, or for monitoring requests that need no user. Returns false after sending an
     * error response. It must be set if authorize() is. */
    bool (*identify)(void *ctx, struct nk_http_exchange *exchange);

    /* Authorizes a request for /settings, or a request for a token-protected monitoring route that
     * does not include the token. Returns true if the client is a user with permission to read the
     * route. Otherwise, sends an error response and returns false. If this callback is NULL, the
     * handler does not support user authentication, and all of its routes require the token.
     *
     * If the users are still being loaded, the callback may return false without responding. */
    bool (*authorize)(void *ctx, struct nk_http_exchange *exchange);

    /* Returns whether the credentials that identify() has accepted are no longer valid. The server
     * calls it periodically while it waits for the client, and then closes the connection. It may
     * be NULL. */
    bool (*is_revoked)(void *ctx, struct nk_http_exchange *exchange);

    /* Called instead of request() if authorize() returned false without responding. The handler
     * must either respond or call retry(), exactly once, and may do so later from any thread. */
    void (*wait)(void *ctx, struct nk_http_exchange *exchange);
};
