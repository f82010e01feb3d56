#pragma once

/* An HTTP request and its response.
 *
 * An exchange is created and freed on the HTTP thread, but the response may come from another
 * thread. The two threads synchronize through `response_state`:
 *
 *   HTTP thread, after request() returns         Responding thread
 *     suspend the connection                       store the response
 *     compare-and-swap NONE -> SUSPENDED           old = exchange(READY)
 *     if the state was READY, resume               if old is SUSPENDED, resume
 *
 * Whichever thread arrives second resumes the connection, so it is resumed exactly once and only
 * after it has been suspended. After the atomic exchange, the responding thread must not access the
 * exchange. */

#include <microhttpd.h>
#include <stdatomic.h>

#include "common/base/buf.h"
#include "common/bridge/poller.h"
#include "common/env/http.h"

#include "head.h"
#include "turns.h"

struct link;

enum exchange_stage {
    /* The headers have been read, and begin() may be running. */
    EXCHANGE_HEAD,
    /* The body is being read. It is discarded if a response already exists. */
    EXCHANGE_BODY,
    /* The request is complete, and the next call from libmicrohttpd passes it to the handler. */
    EXCHANGE_RECEIVED,
    /* request() has been called, and the handler must respond. */
    EXCHANGE_SERVED,
    /* The callback of defer() is running or has returned. */
    EXCHANGE_BUILDING,
};

enum response_state {
    RESPONSE_NONE,
    /* The connection is suspended until there is a response. */
    RESPONSE_SUSPENDED,
    RESPONSE_READY,
};

/* State shared by all exchanges of a server. It may be accessed from any thread. */
struct exchanges {
    /* If set, each connection is closed after its next response. */
    _Atomic bool draining;

    /* The number of exchanges that are waiting for the handler to respond. */
    _Atomic size_t pending_count;

    /* The poller of the HTTP thread, and the queue for the charges of the exchanges. */
    struct nk_poller poller;
    struct nk_reclaim_queue reclaimed;

    /* Only the HTTP thread accesses this field. */
    struct turns turns;
};

struct exchange {
    /* The part that the handler sees. It must be the first member so that pointers can be cast. */
    struct nk_http_exchange base;
    struct exchanges *all;
    struct MHD_Connection *connection;
    struct link *link;

    /* The node in the server's list of exchanges. */
    struct nk_list node;
    enum exchange_stage stage;
    struct nk_charge charge;

    /* Set by exchange_reject. */
    bool is_rejected;

    /* Set if the handler cannot authorize the request yet, so wait() replaces request(). */
    bool must_wait;

    /* Set if the server renders the response itself, in the turn of the request. */
    bool is_server_route;

    /* The Content-Length, or UINT64_MAX for a chunked body. */
    uint64_t content_length;
    size_t body_max;
    struct nk_buf body;
    uint64_t discarded_bytes;
    _Atomic int response_state;

    /* Set before response_state becomes RESPONSE_READY. The response is NULL after retry() and
     * defer(). */
    struct MHD_Response *response;
    unsigned status;
    bool is_endless;

    /* The callback of defer() until it has been called. */
    void (*build)(struct nk_http_exchange *exchange);

    /* The raw path and query, with the '?' replaced by a NUL. */
    char *target;
};

/* Creates an exchange that takes ownership of `target`. `all` must outlive the exchange. */
struct exchange *exchange_new(struct exchanges *all, struct MHD_Connection *connection,
                              char *target);
void exchange_free(struct exchange **exchange);

bool exchange_has_response(const struct exchange *exchange);

/* Opens the charge unless it has been opened, and adds `bytes` to it. Sends an error response and
 * returns false if they do not fit. */
bool exchange_charge(struct exchange *exchange, size_t bytes);

/* Closes the connection of an exchange whose charge has been reclaimed, and cancels its request. */
void exchange_cancel(struct exchange *exchange);

/* Calls the callback of defer(), which produces the response. */
void exchange_build_response(struct exchange *exchange);

/* Sends a response, taking ownership of the memory in `body` and leaving it empty. */
void exchange_respond_owned(struct exchange *exchange, unsigned status, const char *content_type,
                            struct nk_buf *body);
void exchange_respond_error(struct exchange *exchange, unsigned status, const char *code,
                            const char *message);

/* Sends an error response and closes the connection, because the start of the next request cannot
 * be determined reliably. */
void exchange_reject(struct exchange *exchange, const struct head_rejection *rejection);
