#pragma once

/* The gateway's gRPC side: norikv.v1 Kv, Meta and Admin, grpc.health.v1, server reflection.  Turns
 * a call into a gateway_request or gateway_watch and back; decides nothing about data.
 *
 * gateway_grpc_open, _serve, _stop and _close are called in this order, on the main thread. */

#include "common/env/clock.h"
#include "common/env/log.h"
#include "common/tls/tls.h"
#include "services/gateway/gateway.h"

struct gateway_grpc;

/* Health watches and reflection need no credentials, so they get only a part of `inflight_max`. */
#define GATEWAY_GRPC_PUBLIC_STREAMS_MAX ((size_t)2048)

struct gateway_grpc_options {
    const char *address;        /* "host:port", "[ipv6]:port"; port 0: any free one */
    size_t request_bytes_max;   /* larger messages are refused */
    size_t inflight_max;        /* calls that are being served, streams too */
    uint32_t connection_age_ms; /* 0: no limit */
    struct nk_clock clock;
    struct nk_log log;
    struct nk_health *health; /* borrowed until close, as are the next two */
    struct nk_tls *tls;       /* NULL: none */
    struct nk_audit *audit;
};

/* Binds.  NK_CONFLICT: the port is taken; NK_INVALID: not an address; NK_IO.  `reason` has one line
 * for the operator.  At most one front exists in a process: gRPC's own log lines go to its log. */
NK_MUST_CHECK enum nk_err gateway_grpc_open(const struct gateway_grpc_options *options,
                                            struct gateway_grpc **out_front,
                                            struct nk_text *reason);

/* host:port as bound; borrowed until close. */
const char *gateway_grpc_address(const struct gateway_grpc *front);

/* Takes calls from now on.  The gateway is borrowed until close. */
void gateway_grpc_serve(struct gateway_grpc *front, struct gateway *gateway);

/* Takes no new connection and no new call; calls under way go on.  Blocks for a quarter of a second
 * at most, until calls that are arriving have come. */
void gateway_grpc_stop(struct gateway_grpc *front);

/* Cancels the calls that are left, waits for their last events, and frees the front.  They need
 * their answers: call it after gateway_end, or while the gateway's loop still runs.  *front becomes
 * NULL; NULL is a no-op. */
void gateway_grpc_close(struct gateway_grpc **front);
