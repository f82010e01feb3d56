#pragma once

/* An HTTP server on a free loopback port, and raw socket clients for it. */

#include <pthread.h>

#include "common/env_posix/env_posix.h"
#include "common/ops_http/ops_http.h"

/* The test handler serves these routes for every method:
 *
 *   - /echo responds with the method, path, query and body on separate lines, and reflects the
 *     X-Echo header.
 *   - /later responds with the body from another thread.
 *   - /rejected responds with 418 from begin().
 *   - /held does not respond. The test obtains the exchange from rig_take_held(). */
#define RIG_BODY_MAX    ((size_t)1000)
#define RIG_THREADS_MAX ((size_t)256)

struct rig {
    /* The real clock plus the offset from rig_advance. */
    struct nk_clock clock;
    _Atomic uint64_t added_us;
    struct env_posix_log *posix_log;
    struct nk_health *health;
    struct nk_registry *metrics;
    struct ops_http *http;

    /* The number of calls to request(). */
    _Atomic unsigned request_count;

    /* Protects the fields below. */
    pthread_mutex_t lock;
    struct nk_http_exchange *held;
    pthread_t responders[RIG_THREADS_MAX];
    size_t responder_count;
};

/* A zero field selects the server's default. */
struct rig_limits {
    unsigned connection_max;
    unsigned idle_timeout_s;
    size_t body_total_bytes_max;
    bool no_metrics;
};

void rig_open(struct rig *rig, const struct rig_limits *limits);
void rig_close(struct rig *rig);

void rig_advance(struct rig *rig, uint64_t span_ms);

/* Waits for a request to /held and passes its exchange to the caller. */
struct nk_http_exchange *rig_take_held(struct rig *rig);

/* ---- Clients ---- */

int rig_connect(const struct rig *rig);
void rig_send(int fd, const char *text);
void rig_send_bytes(int fd, struct nk_bytes bytes);

/* A complete response. Interim 1xx responses are skipped. */
struct reply {
    /* The status, or 0 if the connection was closed without a response. */
    unsigned status;
    char head[4096];
    char body[65536];
    size_t body_size;
};

void rig_receive(int fd, struct reply *reply);

/* Receives only the headers, as for the response to a HEAD request. */
void rig_receive_head(int fd, struct reply *reply);

/* Blocks until the connection is closed or data arrives, and returns whether it was closed. */
bool rig_is_closed(int fd);

/* Returns the value of a response header, or NULL. */
const char *reply_header(struct reply *reply, const char *name);

/* Sends one request on a new connection and receives the response. */
void rig_request(const struct rig *rig, const char *request, struct reply *reply);

/* Sends one request on a new connection and returns the response's status. */
unsigned rig_status(const struct rig *rig, struct nk_bytes request);
