#pragma once

/* The gateway's gRPC frontend. It serves Kv, Meta and Admin from norikv.v1, grpc.health.v1 and
 * server reflection. It only translates between calls and gateway_request or gateway_watch objects.
 *
 * Call gateway_grpc_open, gateway_grpc_serve, gateway_grpc_stop and gateway_grpc_close in that
 * order, on the main thread. */

#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/tls/tls.h"
#include "services/gateway/gateway.h"

struct gateway_grpc;

/* Health watches and reflection streams require no credentials, so they may use only this many
 * calls and at most an eighth of `inflight_max`. */
#define GATEWAY_GRPC_PUBLIC_STREAMS_MAX ((size_t)2048)

/* The number of Watch and MultiWatch calls, which may also use at most half of `inflight_max`. */
#define GATEWAY_GRPC_WATCH_CALLS_MAX    ((size_t)16384)

struct gateway_grpc_options {
    /* The listen address, as "host:port" or "[ipv6]:port". Port 0 selects a free port. */
    const char *address;

    /* Larger requests are rejected. */
    size_t request_bytes_max;

    /* The maximum number of concurrent calls, including streams. */
    size_t inflight_max;

    /* The maximum number of connections. The limit on open files can lower it. */
    size_t connections_max;

    /* The number of requests and batch operations that the gateway role can have in flight. */
    size_t requests_max;

    /* The memory for the requests in progress. */
    size_t request_total_bytes_max;

    /* The maximum age of a connection, or 0 for no limit. */
    uint32_t connection_age_ms;

    /* Whether gRPC may enlarge the HTTP/2 flow control window beyond 64 KiB. */
    bool adaptive_window;
    struct nk_clock clock;
    struct nk_log log;

    /* `metrics`, `health`, `tls` and `audit` are borrowed until gateway_grpc_close. The metrics
     * must not be rendered afterward. */
    struct nk_registry *metrics;
    struct nk_health *health;

    /* NULL disables TLS. */
    struct nk_tls *tls;
    struct nk_audit *audit;
};

/* Creates the server and binds its port. Returns NK_INVALID if the address is malformed, or NK_IO
 * if binding fails, and appends a one-line explanation to `reason`. A process can have only one
 * frontend, which also receives gRPC's internal log messages. */
NK_MUST_CHECK enum nk_err gateway_grpc_open(const struct gateway_grpc_options *options,
                                            struct gateway_grpc **out_frontend,
                                            struct nk_text *reason);

/* Returns the bound address as host:port. The string is valid until gateway_grpc_close. */
const char *gateway_grpc_address(const struct gateway_grpc *frontend);

/* Starts accepting calls. `gateway` is borrowed until gateway_grpc_close. */
void gateway_grpc_serve(struct gateway_grpc *frontend, struct gateway *gateway);

/* Stops accepting connections and calls, and lets calls in progress continue. Blocks for up to 250
 * ms to wait for calls that have been partially received. */
void gateway_grpc_stop(struct gateway_grpc *frontend);

/* Cancels the remaining calls, waits for their completion events, frees the frontend and sets
 * *frontend to NULL. Does nothing if *frontend is NULL. Call it after gateway_abort or while the
 * gateway's event loop is still running, because every submitted request must complete. */
void gateway_grpc_close(struct gateway_grpc **frontend);
