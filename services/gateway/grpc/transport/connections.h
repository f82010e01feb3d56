#pragma once

/* The HTTP/2 connections of one worker. This module is the protocol of the worker's bridge, and
 * passes each connection's data through frames.h.
 *
 * Connections are identified by random IDs, which frames.h adds to their calls. All functions run
 * on the worker's thread. */

#include "common/bridge/bridge.h"
#include "services/gateway/grpc/transport/frames.h"
#include "services/gateway/request/request.h"

/* Totals since http2_connections_init. */
struct http2_progress {
    /* The size of the input that has been passed to gRPC. */
    uint64_t bytes;

    /* The streams that have been passed to gRPC, and those with a complete request. */
    uint64_t stream_count;
    uint64_t request_count;

    /* The number of reads that have contained a part of a message. */
    uint64_t message_read_count;
};

struct http2_connections {
    struct nk_clock clock;

    /* Passes ownership of a connection's socket to gRPC. */
    void (*attach)(void *ctx, int fd);
    void *ctx;

    /* Maps each ID to a struct http2_connection. */
    struct nk_map by_id;
    struct http2_progress progress;

    /* The owner sets this flag to hide all further streams from gRPC. */
    bool is_stopping;

    /* The number of new streams that one read passes to gRPC. The owner may change it. */
    size_t slice_streams;
};

struct http2_connection {
    struct nk_connection *base;
    struct http2_connections *all;
    uint64_t id;
    uint64_t opened_us;
    struct frames frames;

    /* The unsent responses of canceled calls, which gRPC keeps while the client is blocked. */
    size_t canceled_bytes;

    /* The latest caller that had a user. The owner maintains this field. */
    struct gateway_caller caller;
};

/* The context of this protocol is a struct http2_connections. */
extern const struct nk_bridge_protocol http2_protocol;

void http2_connections_init(struct http2_connections *connections, struct nk_clock clock,
                            void (*attach)(void *ctx, int fd), void *ctx);

/* The bridge must have been freed. */
void http2_connections_deinit(struct http2_connections *connections);

/* Returns a connection, which is valid until the next nk_bridge_tick, or NULL. */
struct http2_connection *http2_connections_find(const struct http2_connections *connections,
                                                uint64_t id);

/* Adds `bytes`, which may be negative, to `canceled_bytes`. */
void http2_connection_add_canceled(struct http2_connection *connection, int64_t bytes);
