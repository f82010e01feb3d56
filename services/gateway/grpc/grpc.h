#pragma once

/* The gateway's gRPC frontend. It serves Kv, Meta and Admin from norikv.v1, grpc.health.v1 and
 * server reflection. It only translates between calls and gateway_request or gateway_watch objects.
 *
 * The connections are divided among *workers* (README.md). Several workers run on their own
 * threads, whereas a single worker runs on the event loop thread, through gateway_grpc_poll.
 *
 * Call gateway_grpc_open, gateway_grpc_serve, gateway_grpc_stop and gateway_grpc_close in that
 * order. All functions must be called on the event loop thread. */

#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/tls/tls.h"
#include "services/gateway/gateway.h"

struct gateway_grpc;
struct nk_bridge_switch;

struct gateway_grpc_options {
    /* The number of workers, which must be positive. */
    size_t worker_count;

    /* Larger requests are rejected. */
    size_t request_bytes_max;

    /* The maximum age of a connection, or 0 for no limit. */
    uint32_t connection_age_ms;

    /* Whether gRPC may enlarge the HTTP/2 flow control window beyond 64 KiB. */
    bool adaptive_window;
    struct nk_clock clock;
    struct nk_log log;

    /* The remaining pointers are borrowed until gateway_grpc_close. */
    struct nk_budget *budget;
    struct nk_health *health;

    /* NULL disables TLS. */
    struct nk_tls *tls;
    struct nk_audit *audit;

    /* Joins the frontend with the HTTP server, whose port also serves etcd's gRPC methods. */
    struct nk_bridge_switch *servers;
};

/* Creates the frontend, and takes ownership of the non-blocking, listening sockets in `fds`.
 * Returns NK_BUSY and appends an explanation to `reason` if the process is out of descriptors. A
 * process can have only one frontend, which also receives gRPC's internal log messages. */
enum nk_err gateway_grpc_open(const struct gateway_grpc_options *options, const int *fds,
                              size_t fd_count, struct gateway_grpc **out_frontend,
                              struct nk_text *reason);

/* Starts accepting calls. `gateway` is borrowed until gateway_grpc_close. Returns the descriptor
 * that the event loop must watch for gateway_grpc_poll, or -1 if the workers have threads. */
int gateway_grpc_serve(struct gateway_grpc *frontend, struct gateway *gateway);

/* Runs one iteration of the only worker if its descriptor is readable or it has other work. Never
 * blocks. Returns true if work remains, in which case the event loop must not sleep. */
bool gateway_grpc_poll(struct gateway_grpc *frontend, bool is_readable);

/* Stops accepting connections and calls, and lets calls in progress continue. Does not block. */
void gateway_grpc_stop(struct gateway_grpc *frontend);

/* Sends the queued responses, cancels the remaining calls, frees the frontend and sets *frontend to
 * NULL. Does nothing if *frontend is NULL. Call it after gateway_abort, because every submitted
 * request must complete. */
void gateway_grpc_close(struct gateway_grpc **frontend);
