#pragma once

/* An HTTP server on a free loopback port, and raw socket clients for it. */

#include <pthread.h>

#include "common/env_posix/env_posix.h"
#include "common/http/http.h"

/* The test handler serves these routes for every method:
 *
 *   - /echo responds with the method, path, query and body on separate lines, and reflects the
 *     X-Echo header.
 *   - /later responds with the body from another thread.
 *   - /rejected responds with 418 from begin().
 *   - /held does not respond. The test obtains the exchange from fixture_take_held(). With
 *     the query "reclaimed", the budget reclaims the request before request() returns.
 *
 * The length of the Authorization header selects the user. */
#define FIXTURE_BODY_MAX    ((size_t)1000)

/* This many copies make a body larger than the connection that carries it. */
#define FIXTURE_BODY_COPIES ((size_t)999)
#define FIXTURE_THREADS_MAX ((size_t)256)

struct fixture {
    /* The real clock plus the offset from fixture_advance. */
    struct nk_clock clock;
    _Atomic uint64_t added_us;
    struct nk_health *health;
    struct nk_registry *metrics;
    struct nk_budget *budget;
    struct http_server *http;

    /* The number of calls to request() and cancel(). */
    _Atomic unsigned request_count;
    _Atomic unsigned cancel_count;

    /* If set, request() calls this function for /echo. */
    void (*_Atomic before_echo)(struct nk_http_exchange *exchange);

    /* Protects the fields below. */
    pthread_mutex_t lock;
    struct nk_http_exchange *held;
    pthread_t responders[FIXTURE_THREADS_MAX];
    size_t responder_count;
};

/* A zero field selects a default. */
struct fixture_limits {
    size_t connections_max;
    unsigned idle_timeout_s;
    size_t bytes_max;
    bool no_metrics;
    struct nk_tls *tls;
};

void fixture_open(struct fixture *fixture, const struct fixture_limits *limits);
void fixture_close(struct fixture *fixture);

void fixture_advance(struct fixture *fixture, uint64_t span_ms);

/* Advances the clock until the server has closed a new connection that sends nothing. */
void fixture_exceed_stall_timeout(struct fixture *fixture);

/* Waits until the budget holds this number of connections. */
void fixture_await_connections(const struct fixture *fixture, int64_t count);

/* Waits for a request to /held and passes its exchange to the caller. */
struct nk_http_exchange *fixture_take_held(struct fixture *fixture);

/* ---- Clients ---- */

int fixture_connect(const struct fixture *fixture);
void fixture_send(int fd, const char *text);
void fixture_send_bytes(int fd, struct nk_bytes bytes);

/* A complete response. Interim 1xx responses are skipped. */
struct reply {
    /* The status, or 0 if the connection was closed without a response. */
    unsigned status;
    char head[4096];
    char body[65536];
    size_t body_size;
};

void fixture_receive(int fd, struct reply *reply);

/* Receives only the headers, as for the response to a HEAD request. */
void fixture_receive_head(int fd, struct reply *reply);

/* Blocks until the connection is closed or data arrives, and returns whether it was closed. */
bool fixture_is_closed(int fd);

/* Returns the value of a response header, or NULL. */
const char *reply_header(struct reply *reply, const char *name);

/* Sends one request on a new connection and receives the response. */
void fixture_request(const struct fixture *fixture, const char *request, struct reply *reply);

/* Sends one request on a new connection and returns the response's status. */
unsigned fixture_status(const struct fixture *fixture, struct nk_bytes request);
