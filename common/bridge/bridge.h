#pragma once

/* Serves the client connections of one thread, and passes their plaintext to a server library, such
 * as gRPC or libmicrohttpd, through socket pairs:
 *
 *   client <-- TCP --> TLS <--> protocol filter <-- socket pair --> server
 *
 * The bridge opens an account for each connection (accounts.h), charges the connection's buffers to
 * it, reports its stalls, and closes it when it is reclaimed. A direction is not read while its
 * destination cannot accept more data, so each connection buffers at most one read per direction,
 * unless buffering more output saves memory (see nk_connection.blocked_bytes).
 *
 * Unless noted otherwise, the functions and callbacks run on the thread of the poller, and times
 * are microseconds on the monotonic clock. */

#include "common/accounts/accounts.h"
#include "common/bridge/poller.h"
#include "common/env/clock.h"
#include "common/service/mutex.h"
#include "common/tls/tls.h"

/* The size of one read from a client. */
#define NK_BRIDGE_READ_BYTES ((size_t)(32 * NK_KIB))

/* The interval at which the owner calls nk_bridge_check_stalls. */
#define NK_BRIDGE_CHECK_US   (NK_STALLED_US / 2)

struct nk_bridge;

/* Returns the bridge for a server's next connection. */
typedef struct nk_bridge *nk_bridge_selector(void *ctx);

/* What a connection needs from its client, apart from accepting output. */
enum nk_connection_need {
    NK_CONNECTION_NEEDS_NOTHING,

    /* A request is incomplete. The connection times out if no more input arrives. */
    NK_CONNECTION_NEEDS_INPUT,

    /* Closing the connection would lose no work. It counts as stalled after
     * nk_bridge_protocol.idle_us, but never times out. */
    NK_CONNECTION_IDLE,
};

/* The part of a connection that its protocol sees. It is valid until the `closed` callback. */
struct nk_connection {
    struct nk_endpoint peer;

    /* The result of nk_tls_stream_client, which is zeroed without TLS. */
    struct nk_tls_client certificate;
    struct nk_account *account;

    /* Whether the client is not accepting all of its output. */
    bool is_blocked;

    /* Whether the client has connected to the port of the other protocol. */
    bool is_transferred;

    /* The protocol may set the remaining fields at any time. The sizes are the memory that the
     * server holds for the connection beyond the fixed cost and the charges of its requests. They
     * take effect after the next callback or check. */
    void *state;
    enum nk_connection_need need;
    size_t bytes;

    /* The server frees this memory as its output is read, so the bridge buffers up to that much
     * output for a blocked client. */
    size_t blocked_bytes;

    /* The output that the server has prepared. Buffering it in the bridge would only duplicate it.
     * It is charged only while the client is not accepting output. */
    size_t output_bytes;

    /* Set if the client may still be sending when the server closes. The bridge then discards the
     * input until it ends, because a reset would hide the last response. That counts as a stall. */
    bool lingers;
};

struct nk_bridge_protocol {
    /* The action in audit events, such as "gRPC connection". */
    const char *name;
    enum nk_tls_protocol tls_protocol;

    /* The memory that the server needs for an idle connection. */
    size_t connection_bytes;

    /* The time after which an idle connection may be reclaimed, if longer than NK_STALLED_US. */
    uint64_t idle_us;

    /* Passes ownership of a non-blocking socket to the server when the client first sends
     * plaintext. The server must close or shut down the socket after reading EOF. The other
     * callbacks are optional, and are called only after this one. */
    void (*attach)(void *ctx, struct nk_connection *connection, int fd);

    /* Consumes at least one byte of *input, and appends the data for the server to `out`. The rest
     * is offered again after the other connections have been served. */
    void (*receive)(struct nk_connection *connection, struct nk_bytes *input, struct nk_buf *out);

    /* Observes data on its way to the client, and that the client has accepted all of it. */
    void (*sent)(struct nk_connection *connection, struct nk_bytes output);
    void (*drained)(struct nk_connection *connection);

    /* Called when both the client and the server have closed the connection. */
    void (*closed)(struct nk_connection *connection);
};

/* Joins the HTTP/1 server and the HTTP/2 server of a process. A bridge transfers a connection to
 * the other server if its first plaintext belongs to that server's protocol. The fields are
 * private. */
struct nk_bridge_switch {
    struct nk_mutex lock;

    /* The index is an enum nk_tls_protocol. */
    struct {
        nk_bridge_selector *select_bridge;
        void *ctx;
    } servers[2];
};

void nk_bridge_switch_init(struct nk_bridge_switch *servers);
void nk_bridge_switch_deinit(struct nk_bridge_switch *servers);

/* Sets the server of a protocol, whose `select_bridge` is then called on any thread. While that
 * function is NULL, the connections for the server are closed instead of being transferred. Does
 * nothing if `servers` is NULL. Thread-safe. */
void nk_bridge_switch_set(struct nk_bridge_switch *servers, enum nk_tls_protocol protocol,
                          nk_bridge_selector *select_bridge, void *ctx);

/* All pointers are borrowed until nk_bridge_free. */
struct nk_bridge_options {
    const struct nk_bridge_protocol *protocol;
    void *ctx;
    struct nk_poller *poller;
    struct nk_budget *budget;
    struct nk_clock clock;

    /* Each may be NULL. */
    struct nk_audit *audit;
    struct nk_tls *tls;
    struct nk_bridge_switch *servers;
};

/* The numbers of times that data has been passed to the server and taken from it. */
struct nk_bridge_progress {
    uint64_t input_count;
    uint64_t output_count;
};

struct nk_bridge *nk_bridge_new(const struct nk_bridge_options *options);

/* Closes all connections and frees the bridge. No other thread may be using it. */
void nk_bridge_free(struct nk_bridge *bridge);

/* Takes ownership of a client's non-blocking socket, which is served after the next nk_bridge_tick.
 * Thread-safe. */
void nk_bridge_add(struct nk_bridge *bridge, int fd, const struct nk_endpoint *peer);

/* Returns the number of connections. Thread-safe. */
size_t nk_bridge_connection_count(const struct nk_bridge *bridge);

/* Passes some input of the next connection to the server. nk_poller_dispatch only queues the
 * connections that have input, and this function divides its time among their tenants. Returns
 * false if the queue was empty. */
bool nk_bridge_read_next(struct nk_bridge *bridge);

/* Returns whether the recent turns have belonged to several tenants. Each read is a turn, and the
 * server may record others. */
bool nk_bridge_is_shared(const struct nk_bridge *bridge);
void nk_bridge_record_turn(struct nk_bridge *bridge, nk_user_id tenant);

/* Starts new connections, forwards some waiting output, continues a few TLS handshakes, and closes
 * and frees connections. Call it once per iteration, outside of nk_poller_dispatch. It wakes the
 * poller if work remains. */
void nk_bridge_tick(struct nk_bridge *bridge);

/* Reports to the budget how long each connection has been waiting for its client. */
void nk_bridge_check_stalls(struct nk_bridge *bridge, uint64_t now_us);

const struct nk_bridge_progress *nk_bridge_progress(const struct nk_bridge *bridge);

/* Returns an upper bound on the number of connections whose input or EOF the server has not read
 * yet. It is 0 if the server has read everything, except on connections whose clients are not
 * reading their output. */
size_t nk_bridge_unread_count(struct nk_bridge *bridge);

/* Closes the connections that have not reached the server, and all later ones. */
void nk_bridge_stop(struct nk_bridge *bridge);

/* Closes all client sockets, and discards their unsent output. */
void nk_bridge_disconnect_all(struct nk_bridge *bridge);

/* Sends the protocol's own output to the client. It must be called from the `receive` callback. */
void nk_connection_send(struct nk_connection *connection, struct nk_bytes output);

/* Sends `last_output` if the socket accepts it, and disconnects the client. `reason` is written to
 * the audit log. It may be called from the `receive` callback. */
void nk_connection_reject(struct nk_connection *connection, struct nk_bytes last_output,
                          const char *reason);
