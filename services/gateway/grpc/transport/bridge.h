#pragma once

/* Serves the client connections of one worker, and passes their HTTP/2 traffic to a server through
 * socket pairs:
 *
 *   client <-- TCP --> TLS <--> frames.h <-- socket pair --> server (gRPC)
 *
 * A direction is not read while its destination cannot accept more data, so each connection buffers
 * at most one read per direction. read_scheduler.h decides when to stop reading from a client
 * during an overload.
 *
 * Connections are identified by random IDs, which frames.h adds to their calls. A function that
 * takes an ID ignores a connection that no longer exists. Unless noted otherwise, the functions run
 * on the thread of the poller, and times are microseconds on the monotonic clock. */

#include "common/env/clock.h"
#include "common/tls/tls.h"
#include "services/gateway/grpc/transport/connection_table.h"
#include "services/gateway/grpc/transport/poller.h"
#include "services/gateway/grpc/transport/read_scheduler.h"

/* The client's socket and both ends of the socket pair. */
#define BRIDGE_CONNECTION_DESCRIPTORS 3

struct bridge;

/* All pointers are borrowed until bridge_free. */
struct bridge_options {
    struct poller *poller;
    struct connection_table *table;
    struct read_scheduler_metrics *metrics;
    struct nk_clock clock;

    /* NULL disables TLS. */
    struct nk_tls *tls;

    /* Passes ownership of a non-blocking socket to the server. It is called when a client first
     * sends HTTP/2 data. The server must close or shut down the socket after reading EOF. */
    void (*attach)(void *ctx, int fd);
    void *ctx;
};

struct bridge_client {
    struct nk_endpoint address;

    /* The verified certificate. It is zeroed if the port does not require client certificates. */
    struct nk_tls_client certificate;

    /* The user to which the connection is charged (connection_table.h). */
    nk_share_user user;
};

/* Totals since bridge_new. */
struct bridge_progress {
    /* The streams that have been passed to the server, and those with a complete request. */
    uint64_t stream_count;
    uint64_t request_count;

    /* The number of reads that have contained a part of a message. */
    uint64_t message_read_count;

    /* The numbers of times that data has been passed to the server and taken from it. */
    uint64_t input_count;
    uint64_t output_count;
};

struct bridge *bridge_new(const struct bridge_options *options);

/* Closes all connections and frees the bridge. No other thread may be using it. */
void bridge_free(struct bridge *bridge);

/* Takes ownership of a client's non-blocking socket, which is served after the next bridge_tick.
 * Returns the errors of connection_table_add, and then closes the socket. Thread-safe. */
NK_MUST_CHECK enum nk_err bridge_add(struct bridge *bridge, int fd, const struct nk_endpoint *peer);

/* Returns the number of connections. Thread-safe. */
size_t bridge_connection_count(const struct bridge *bridge);

/* Starts new connections, continues a few TLS handshakes, frees closed connections and resumes
 * those whose turn has come. Call it once per iteration, outside of poller_dispatch. Returns the
 * time by which it must be called again, or UINT64_MAX. */
uint64_t bridge_tick(struct bridge *bridge, uint64_t now_us);

/* Closes the connections whose handshake or output has timed out. Call it about twice a second. */
void bridge_close_expired(struct bridge *bridge, uint64_t now_us);

/* Suspends or resumes reading from all clients. The sockets remain ready, so suspend reading only
 * while the worker has other work. */
void bridge_suspend_input(struct bridge *bridge, bool is_suspended);

const struct bridge_progress *bridge_progress(const struct bridge *bridge);

/* Returns an upper bound on the number of connections whose input or EOF the server has not read
 * yet. It is 0 if the server has read everything, except on connections whose clients are not
 * reading their output. */
size_t bridge_unread_count(struct bridge *bridge);

/* Hides all further streams from the server, and closes the connections that have not reached
 * it. */
void bridge_stop(struct bridge *bridge);

/* Closes all client sockets, and discards their unsent output. */
void bridge_disconnect_all(struct bridge *bridge);

/* Returns the client of a connection, or NULL. The result is valid until the next bridge_tick. */
const struct bridge_client *bridge_find(const struct bridge *bridge, uint64_t id);

/* Charges a connection to a user, which may evict any connection. */
void bridge_set_user(struct bridge *bridge, uint64_t id, nk_share_user user);

/* Records that admission control has rejected a call with the given deadline, which may pause its
 * connection. */
void bridge_record_rejection(struct bridge *bridge, uint64_t id, uint64_t deadline_us);

/* Subtracts `bytes` from the estimated memory of a connection. A long-lived call uses this function
 * to report memory that it has freed, because the estimate includes all data that an open stream
 * has ever received. When the call ends, it must revoke its total with a negative value. */
void bridge_credit(struct bridge *bridge, uint64_t id, int64_t bytes);

/* Count the unsent responses of a connection that are charged to the gateway's response budget. A
 * connection with such responses is closed if it accepts no data for a minute, because the gateway
 * would otherwise never get that memory back. */
void bridge_add_response(struct bridge *bridge, uint64_t id);
void bridge_remove_response(struct bridge *bridge, uint64_t id);
