/* A connection has two sockets, which close independently. If the client disconnects, the bridge
 * sends EOF to the server and discards its output until it closes too. If the client only ends its
 * input, or if the server closes first, the client still receives the remaining output. The
 * connection is freed when both sockets are closed. */

#include "common/bridge/bridge.h"

#include <errno.h>
#include <linux/sockios.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/fair_queue.h"
#include "common/base/mpsc.h"
#include "common/bridge/pacer.h"
#include "common/service/audit.h"

/* The bridge is no longer shared after this many consecutive turns of one tenant. */
#define SHARED_TURNS        64

#define OUTPUT_READ_BYTES   ((size_t)(64 * NK_KIB))

/* The number of reads from a socket pair before the bridge serves its other sockets. */
#define OUTPUT_READS_MAX    8

/* The output that the bridge forwards between two ticks, which takes about a millisecond. The
 * system calls for a read count as OUTPUT_CALL_BYTES. */
#define OUTPUT_TICK_BYTES   ((size_t)NK_MIB)
#define OUTPUT_CALL_BYTES   ((size_t)(4 * NK_KIB))

/* The kernel doubles this size, and the result is the most that either direction of a pair holds.
 * It also limits the unsent data in a TCP socket, which could otherwise grow to several MiB. */
#define SOCKET_BUFFER_BYTES ((size_t)(128 * NK_KIB))

/* The memory of an idle connection in the bridge and in the kernel. */
#define CONNECTION_BYTES    ((size_t)(8 * NK_KIB))

/* A step of a TLS handshake can take milliseconds, so each tick starts steps only for this long. */
#define HANDSHAKE_SLICE_US  NK_US_PER_MS

/* The start of the HTTP/2 preface. RFC 9113, section 3.4, reserves this method. */
#define HTTP2_METHOD        "PRI "

/* A socket, whose descriptor is -1 while it is not open. */
struct peer_socket {
    struct nk_poller_socket base;

    /* The socket has not accepted the data from `unsent_offset` on. The buffer is empty if there is
     * no such data. */
    struct nk_buf unsent;
    size_t unsent_offset;
};

struct connection {
    struct nk_connection base;
    struct nk_bridge *bridge;
    struct peer_socket client;
    struct peer_socket server;
    struct nk_charge charge;
    size_t charged_bytes;

    /* The unsent output in the client's socket when it was last measured, and whether there may be
     * any now. */
    size_t queued_bytes;
    bool has_sent;

    /* NULL without TLS. */
    struct nk_tls_stream *tls;

    /* The plaintext that the protocol has not consumed yet, or that precedes the choice of the
     * protocol. */
    struct nk_buf input;

    /* The nodes in nk_bridge.added, in `open` or `closed`, in `unread`, in a queue for input
     * and in `writable`. */
    struct nk_mpsc_node added_node;
    struct nk_list link;
    struct nk_list unread_link;
    struct nk_list queue_link;
    struct nk_list output_link;

    /* The pause after a read, and the input that waited in the kernel during the last check. */
    struct nk_pause pause;
    size_t waiting_bytes;

    /* The input since the last check, and the result of count_lost_packets at that check. */
    uint64_t received_bytes;
    uint32_t lost_count;

    /* Set if the poller has reported input while the connection was already queued for it. */
    bool is_muted;

    /* Whether the client has sent any data, and whether its input has ended. */
    bool has_received;
    bool has_ended;

    /* Whether the server has been given a socket, which it may since have closed. */
    bool is_attached;

    /* Whether all output has been written, and the socket is open only until it has been sent. */
    bool is_flushing;

    /* Whether the client has made progress since the last check, and the time of the last check at
     * which it had made progress or was not being waited for. */
    bool has_progressed;
    uint64_t progress_us;
};

struct nk_bridge {
    struct nk_bridge_options options;

    /* Any thread may use these three fields. */
    struct nk_mpsc added;
    _Atomic size_t connection_count;
    struct nk_reclaim_queue reclaimed;

    struct nk_list open;

    /* The connections that the next tick frees. Their events may still be pending until then. */
    struct nk_list closed;

    /* The connections whose input the server may not have read yet, oldest first. */
    struct nk_list unread;
    size_t unread_count;

    /* The queues of the connections that have input. README.md explains their order. */
    struct fair_queue readable;
    struct fair_queue started_handshakes;
    struct fair_queue new_handshakes;
    bool is_new_handshake_due;

    /* The connections whose output is waiting, and the output that has been forwarded since the
     * last tick began. No connection waits unless that has reached OUTPUT_TICK_BYTES. */
    struct fair_queue writable;
    size_t tick_output_bytes;

    /* The pacer, whose interval started at the last check. */
    struct nk_pacer pacer;
    uint64_t checked_us;

    /* The tenant that has had the last turn, and how many more of its turns end the sharing. */
    nk_user_id last_tenant;
    size_t shared_turn_count;
    struct nk_bridge_progress progress;
    bool is_stopping;

    /* Scratch memory for the data of one read, before and after TLS and the protocol. */
    uint8_t received[OUTPUT_READ_BYTES];
    struct nk_buf plaintext;
    struct nk_buf ciphertext;
    struct nk_buf filtered;
};

/* ---- Sockets ---- */

static bool is_open(const struct peer_socket *socket)
{
    return socket->base.fd >= 0;
}

static bool is_blocked(const struct peer_socket *socket)
{
    return socket->unsent.size > 0;
}

static size_t unsent_bytes(const struct peer_socket *socket)
{
    return socket->unsent.size - socket->unsent_offset;
}

static void discard_unsent(struct peer_socket *socket)
{
    nk_buf_deinit(&socket->unsent);
    socket->unsent_offset = 0;
}

static void set_socket_option(int fd, int level, int name, int value)
{
    (void)setsockopt(fd, level, name, &value, sizeof value);
}

/* Returns the number of bytes that the socket has consumed. A failed socket discards the data,
 * because the poller reports the failure as well. */
static size_t write_socket(const struct peer_socket *socket, struct nk_bytes bytes)
{
    ssize_t size = send(socket->base.fd, bytes.data, bytes.size, MSG_NOSIGNAL);
    return size >= 0 ? (size_t)size : errno == EAGAIN || errno == EINTR ? 0 : bytes.size;
}

/* Sends or buffers data, and returns the number of bytes sent. */
static size_t send_data(struct peer_socket *socket, struct nk_bytes bytes)
{
    if (!is_open(socket) || bytes.size == 0) {
        return 0;
    }
    size_t sent = is_blocked(socket) ? 0 : write_socket(socket, bytes);
    nk_buf_append(&socket->unsent, nk_bytes_of(bytes.data + sent, bytes.size - sent));
    return sent;
}

/* Sends buffered data, and returns the number of bytes sent. The remaining data is moved to a
 * smaller buffer once half has been sent, which keeps the total cost linear. */
static size_t send_unsent(struct peer_socket *socket)
{
    if (!is_blocked(socket)) {
        return 0;
    }
    const uint8_t *data = socket->unsent.data + socket->unsent_offset;
    size_t sent = write_socket(socket, nk_bytes_of(data, unsent_bytes(socket)));
    socket->unsent_offset += sent;
    if (unsent_bytes(socket) <= socket->unsent_offset) {
        struct nk_buf remaining = {0};
        nk_buf_append(&remaining, nk_bytes_of(data + sent, unsent_bytes(socket)));
        discard_unsent(socket);
        socket->unsent = remaining;
    }
    return sent;
}

/* Reads into bridge->received. Returns NK_BUSY if no data is available, or NK_UNAVAILABLE at EOF or
 * after a failure. */
static enum nk_err read_socket(struct nk_bridge *bridge, const struct peer_socket *socket,
                               size_t bytes_max, struct nk_bytes *out_bytes)
{
    ssize_t size = recv(socket->base.fd, bridge->received, bytes_max, 0);
    if (size <= 0) {
        return size < 0 && (errno == EAGAIN || errno == EINTR) ? NK_BUSY : NK_UNAVAILABLE;
    }
    *out_bytes = nk_bytes_of(bridge->received, (size_t)size);
    return NK_OK;
}

static void close_socket(const struct nk_bridge *bridge, struct peer_socket *socket)
{
    if (is_open(socket)) {
        nk_poller_remove(bridge->options.poller, &socket->base);
        (void)close(socket->base.fd);
        socket->base.fd = -1;
        discard_unsent(socket);
    }
}

/* ---- The state of a connection ---- */

static void set_unread(struct connection *connection, bool is_unread)
{
    struct nk_bridge *bridge = connection->bridge;
    bridge->unread_count -= nk_list_linked(&connection->unread_link);
    nk_list_remove(&connection->unread_link);
    if (is_unread) {
        nk_list_append(&bridge->unread, &connection->unread_link);
        bridge->unread_count++;
    }
}

/* Returns the memory that the buffers of a blocked direction hold. */
static size_t blocked_bytes(const struct peer_socket *socket)
{
    return is_blocked(socket) ? socket->unsent.capacity + 2 * SOCKET_BUFFER_BYTES : 0;
}

/* Returns whether to read from the server. While the client is blocked, output is buffered only as
 * long as it takes less memory here than it would keep allocated in the server. */
static bool wants_output(const struct connection *connection)
{
    return !is_blocked(&connection->client) ||
           unsent_bytes(&connection->client) < connection->base.blocked_bytes;
}

static size_t memory_of(const struct connection *connection)
{
    return CONNECTION_BYTES + connection->bridge->options.protocol->connection_bytes +
           (connection->tls != NULL ? nk_tls_stream_bytes(connection->tls) : 0) +
           connection->input.capacity + connection->queued_bytes + connection->waiting_bytes +
           blocked_bytes(&connection->client) + blocked_bytes(&connection->server) +
           connection->base.bytes +
           (is_blocked(&connection->client) ? connection->base.output_bytes : 0) +
           nk_min_size(connection->base.blocked_bytes, unsent_bytes(&connection->client));
}

static void update_charge(struct connection *connection)
{
    size_t bytes = memory_of(connection);
    if (bytes > connection->charged_bytes) {
        nk_charge_add(&connection->charge, bytes - connection->charged_bytes);
    } else if (bytes < connection->charged_bytes) {
        nk_charge_remove(&connection->charge, connection->charged_bytes - bytes);
    }
    connection->charged_bytes = bytes;
}

static bool is_lingering(const struct connection *connection)
{
    return connection->base.lingers && connection->is_flushing && !connection->has_ended &&
           !connection->bridge->is_stopping;
}

static bool wants_input(const struct connection *connection)
{
    return is_open(&connection->client) && !connection->has_ended &&
           !is_blocked(&connection->server) && !nk_pause_is_active(&connection->pause) &&
           (is_open(&connection->server) || !connection->is_attached || is_lingering(connection));
}

static bool is_handshaking(const struct connection *connection)
{
    return connection->tls != NULL && !nk_tls_stream_is_established(connection->tls);
}

static bool has_received_close_notify(const struct connection *connection)
{
    return connection->tls != NULL && nk_tls_stream_has_ended(connection->tls);
}

/* Returns whether `input` can be passed on without reading more. Before that, it may be too short
 * to identify the protocol. */
static bool has_input(const struct connection *connection)
{
    const struct nk_bytes method = nk_bytes_of_string(HTTP2_METHOD);
    const struct nk_bytes input = nk_buf_bytes(&connection->input);
    return input.size > 0 && (connection->is_attached || input.size >= method.size ||
                              !nk_bytes_starts_with(method, input));
}

static void enqueue_for_tenant(struct fair_queue *queue, const struct connection *connection,
                               struct nk_list *link)
{
    nk_user_id tenant = nk_account_user(connection->base.account);
    nk_list_append(fair_queue_items(queue, nk_map_key_u64(&tenant)), link);
}

static void enqueue_connection(struct connection *connection)
{
    struct nk_bridge *bridge = connection->bridge;
    if (nk_list_linked(&connection->queue_link) || !wants_input(connection)) {
        return;
    }
    if (is_handshaking(connection)) {
        struct fair_queue *queue =
            connection->has_received ? &bridge->started_handshakes : &bridge->new_handshakes;
        struct nk_bytes host =
            nk_bytes_of(connection->base.peer.ip, sizeof connection->base.peer.ip);
        nk_list_prepend(fair_queue_items(queue, host), &connection->queue_link);
    } else {
        enqueue_for_tenant(&bridge->readable, connection, &connection->queue_link);
    }
}

/* A queued connection normally keeps its input event, which saves two system calls for each read.
 * It loses the event if it waits longer, because each dispatch reports only a few sockets. A
 * handshake may wait long, and a new one is dropped if its client gives up meanwhile. */
static void request_events(struct connection *connection)
{
    struct nk_poller *poller = connection->bridge->options.poller;
    struct peer_socket *client = &connection->client;
    struct peer_socket *server = &connection->server;
    if (is_open(client)) {
        uint32_t events = wants_input(connection) && !connection->is_muted ? EPOLLIN : 0u;
        if (nk_list_linked(&connection->queue_link) && is_handshaking(connection)) {
            events = connection->has_received ? 0u : EPOLLRDHUP;
        }
        bool is_sending =
            is_blocked(client) || (connection->is_flushing && !is_lingering(connection));
        nk_poller_modify(poller, &client->base, events | (is_sending ? EPOLLOUT : 0u));
    }
    if (is_open(server)) {
        bool is_readable = wants_output(connection) && !nk_list_linked(&connection->output_link);
        nk_poller_modify(poller, &server->base,
                         (is_readable ? EPOLLIN : 0u) | (is_blocked(server) ? EPOLLOUT : 0u));
    }
}

/* Passes the end of the client's input to the server. */
static void end_input(struct connection *connection)
{
    if (is_open(&connection->server) && !connection->has_ended) {
        discard_unsent(&connection->server);
        (void)shutdown(connection->server.base.fd, SHUT_WR);
        set_unread(connection, true);
    }
    connection->has_ended = true;
}

/* Measures the output that the kernel has not sent to the client yet. */
static void measure_queued_output(struct connection *connection)
{
    int queued_bytes = 0;
    if (connection->has_sent && is_open(&connection->client)) {
        (void)ioctl(connection->client.base.fd, SIOCOUTQNSD, &queued_bytes);
    }
    connection->has_progressed |= (size_t)queued_bytes < connection->queued_bytes;
    connection->queued_bytes = (size_t)queued_bytes;
    connection->has_sent = queued_bytes > 0 || is_blocked(&connection->client);
}

/* Resets a socket that has unsent output, because the kernel would keep that output without a
 * charge. During a shutdown, the kernel may still deliver it. */
static void close_client(struct connection *connection)
{
    end_input(connection);
    nk_list_remove(&connection->queue_link);
    nk_pacer_resume(&connection->bridge->pacer, &connection->pause);
    measure_queued_output(connection);
    if (connection->queued_bytes > 0 && !connection->bridge->is_stopping) {
        (void)setsockopt(connection->client.base.fd, SOL_SOCKET, SO_LINGER,
                         &(struct linger){.l_onoff = 1}, sizeof(struct linger));
    }
    close_socket(connection->bridge, &connection->client);
    nk_tls_stream_free(&connection->tls);
}

static void reject_client(struct connection *connection, enum nk_audit_check check,
                          const char *reason)
{
    const struct nk_bridge_options *options = &connection->bridge->options;
    nk_audit(options->audit, &(struct nk_audit_event){.check = check,
                                                      .address = connection->base.peer,
                                                      .action = options->protocol->name,
                                                      .reason = reason});
    close_client(connection);
}

/* Audits a client that disconnects during its handshake. A TCP health check sends no data. */
static void audit_abandoned_handshake(struct connection *connection)
{
    if (is_handshaking(connection) && connection->has_received) {
        reject_client(connection, NK_AUDIT_TLS, "TLS handshake failed");
    }
}

static void send_ciphertext(struct connection *connection)
{
    connection->has_sent |= connection->bridge->ciphertext.size > 0;
    (void)send_data(&connection->client, nk_buf_bytes(&connection->bridge->ciphertext));
}

/* Ends the output of a connection, and closes the client's socket once the kernel has sent it. Only
 * HTTP/1.0 needs close_notify to distinguish the end of a response from a truncation. */
static void flush_client(struct connection *connection)
{
    if (connection->tls != NULL && !connection->is_flushing &&
        connection->bridge->options.protocol->tls_protocol == NK_TLS_HTTP1) {
        nk_buf_clear(&connection->bridge->ciphertext);
        nk_tls_stream_end(connection->tls, &connection->bridge->ciphertext);
        send_ciphertext(connection);
    }
    connection->is_flushing = true;
    measure_queued_output(connection);
    if (is_lingering(connection)) {
        (void)shutdown(connection->client.base.fd, SHUT_WR);
    } else if (connection->queued_bytes == 0) {
        close_client(connection);
    } else {
        /* The socket now becomes writable only when it has no unsent data. */
        set_socket_option(connection->client.base.fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, 1);
    }
}

static void send_to_client(struct connection *connection, struct nk_bytes bytes)
{
    struct nk_bridge *bridge = connection->bridge;
    if (connection->tls != NULL) {
        nk_buf_clear(&bridge->ciphertext);
        enum nk_err err = nk_tls_stream_send(connection->tls, bytes, &bridge->ciphertext);
        if (err == NK_DENIED) {
            reject_client(connection, NK_AUDIT_TLS, NK_TLS_INVALIDATED_TEXT);
        } else if (err != NK_OK) {
            close_client(connection);
        }
        bytes = nk_buf_bytes(&bridge->ciphertext);
    }
    connection->has_sent = true;
    connection->has_progressed |= send_data(&connection->client, bytes) > 0;
}

/* Completes any change of a connection. It applies the new state to the budget and the poller, or
 * schedules the connection to be freed. */
static void update_connection(struct connection *connection)
{
    const struct nk_bridge_protocol *protocol = connection->bridge->options.protocol;
    if (!is_open(&connection->server) && !is_blocked(&connection->client) &&
        (connection->is_attached || connection->has_ended)) {
        flush_client(connection);
    }
    if (!is_open(&connection->client) && !is_open(&connection->server)) {
        nk_list_remove(&connection->link);
        nk_list_append(&connection->bridge->closed, &connection->link);
        return;
    }
    if (connection->is_attached && !is_blocked(&connection->client) && protocol->drained != NULL) {
        protocol->drained(&connection->base);
    }
    if (has_input(connection) || has_received_close_notify(connection)) {
        enqueue_connection(connection);
    }
    connection->base.is_blocked = is_blocked(&connection->client);
    update_charge(connection);
    request_events(connection);
}

/* ---- From the server to the client ---- */

/* Reads the server's output while it is wanted. After a hangup, reads all remaining
 * output, which the size of the pair limits, because the poller would keep reporting the hangup. */
static void read_server(struct connection *connection, bool has_hung_up)
{
    struct nk_bridge *bridge = connection->bridge;
    bridge->progress.output_count++;
    for (int i = 0; has_hung_up || (i < OUTPUT_READS_MAX && wants_output(connection)); i++) {
        struct nk_bytes bytes;
        enum nk_err err = read_socket(bridge, &connection->server, OUTPUT_READ_BYTES, &bytes);
        bridge->tick_output_bytes += OUTPUT_CALL_BYTES + (err == NK_OK ? bytes.size : 0);
        if (err == NK_UNAVAILABLE) {
            nk_list_remove(&connection->output_link);
            close_socket(connection->bridge, &connection->server);
            set_unread(connection, false);
        }
        if (err != NK_OK) {
            return;
        }
        if (bridge->options.protocol->sent != NULL) {
            bridge->options.protocol->sent(&connection->base, bytes);
        }
        send_to_client(connection, bytes);
        if (bytes.size < OUTPUT_READ_BYTES && !has_hung_up) {
            return;
        }
    }
}

static void handle_server_events(struct nk_poller_socket *socket, uint32_t events)
{
    struct connection *connection = NK_CONTAINER_OF(socket, struct connection, server.base);
    if ((events & EPOLLOUT) != 0 && send_unsent(&connection->server) > 0) {
        set_unread(connection, true);
    }
    struct nk_bridge *bridge = connection->bridge;
    if ((events & (EPOLLHUP | EPOLLERR)) != 0) {
        read_server(connection, true);
    } else if ((events & EPOLLIN) != 0 && bridge->tick_output_bytes < OUTPUT_TICK_BYTES) {
        read_server(connection, false);
    } else if ((events & EPOLLIN) != 0 && !nk_list_linked(&connection->output_link)) {
        enqueue_for_tenant(&bridge->writable, connection, &connection->output_link);
    }
    update_connection(connection);
}

/* Forwards the waiting output of one tick, and returns whether there was any. */
static bool forward_waiting_output(struct nk_bridge *bridge)
{
    bridge->tick_output_bytes = 0;
    struct nk_list *node;
    while (bridge->tick_output_bytes < OUTPUT_TICK_BYTES &&
           (node = fair_queue_pop(&bridge->writable)) != NULL) {
        struct connection *connection = NK_CONTAINER_OF(node, struct connection, output_link);
        nk_user_id tenant = nk_account_user(connection->base.account);
        size_t previous_bytes = bridge->tick_output_bytes;
        read_server(connection, false);
        update_connection(connection);
        fair_queue_charge(&bridge->writable, nk_map_key_u64(&tenant),
                          bridge->tick_output_bytes - previous_bytes);
    }
    return bridge->tick_output_bytes > 0;
}

/* ---- From the client to the server ---- */

/* Creates the socket pair. Returns NK_BUSY if the process is out of descriptors. */
static enum nk_err attach_server(struct connection *connection)
{
    const struct nk_bridge_options *options = &connection->bridge->options;
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, pair) != 0) {
        return NK_BUSY;
    }
    connection->server.base =
        (struct nk_poller_socket){.fd = pair[0], .ready = handle_server_events};
    enum nk_err err = nk_poller_add(options->poller, &connection->server.base, EPOLLIN);
    if (err != NK_OK) {
        close_socket(connection->bridge, &connection->server);
        (void)close(pair[1]);
        return err;
    }
    set_socket_option(pair[0], SOL_SOCKET, SO_SNDBUF, (int)SOCKET_BUFFER_BYTES);
    set_socket_option(pair[1], SOL_SOCKET, SO_SNDBUF, (int)SOCKET_BUFFER_BYTES);
    connection->is_attached = true;
    options->protocol->attach(options->ctx, &connection->base, pair[1]);
    return NK_OK;
}

/* Returns the plaintext of `bytes`, which is empty if the stream has failed. */
static struct nk_bytes decrypt_input(struct connection *connection, struct nk_bytes bytes)
{
    struct nk_bridge *bridge = connection->bridge;
    const char *rejection = NULL;
    nk_buf_clear(&bridge->plaintext);
    nk_buf_clear(&bridge->ciphertext);
    enum nk_err err = nk_tls_stream_receive(connection->tls, bytes, &bridge->plaintext,
                                            &bridge->ciphertext, &rejection);
    send_ciphertext(connection);
    connection->base.certificate = *nk_tls_stream_client(connection->tls);
    if (rejection != NULL) {
        reject_client(connection, NK_AUDIT_TLS, rejection);
    } else if (err != NK_OK) {
        close_client(connection);
    }
    return err == NK_OK ? nk_buf_bytes(&bridge->plaintext) : (struct nk_bytes){0};
}

/* Passes plaintext to the server, and keeps the part that the protocol has not consumed. */
static void forward_input(struct connection *connection, struct nk_bytes input)
{
    struct nk_bridge *bridge = connection->bridge;
    if (!connection->is_attached && attach_server(connection) != NK_OK) {
        reject_client(connection, NK_AUDIT_LIMIT, "the process is out of file descriptors");
        return;
    }
    struct nk_bytes output = input;
    if (bridge->options.protocol->receive != NULL) {
        nk_buf_clear(&bridge->filtered);
        bridge->options.protocol->receive(&connection->base, &input, &bridge->filtered);
        nk_buf_append(&connection->input, input);
        output = nk_buf_bytes(&bridge->filtered);
    }
    if (!connection->has_ended && send_data(&connection->server, output) > 0) {
        set_unread(connection, true);
    }
    bridge->progress.input_count++;
}

/* Returns a number that grows whenever a packet from the client is lost, because the following
 * packets then arrive out of order. Kernels before Linux 5.4 report 0. */
static uint32_t count_lost_packets(const struct connection *connection)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    (void)getsockopt(connection->client.base.fd, IPPROTO_TCP, TCP_INFO, &info, &size);
    return info.tcpi_rcv_ooopack;
}

/* Returns the key of a connection's tenant for the pacer, which may point to *user. Each host on
 * probation counts as a tenant, so that it cannot slow down the handshakes of the others. */
static struct nk_bytes pacer_key_of(const struct connection *connection, nk_user_id *user)
{
    *user = nk_account_user(connection->base.account);
    return *user != NK_USER_ID_UNKNOWN
               ? nk_map_key_u64(user)
               : nk_bytes_of(connection->base.peer.ip, sizeof connection->base.peer.ip);
}

/* Counts a read, and pauses the connection if the pacer requires that. A connection that has never
 * lost a packet does not use the congested link. */
static void pace_input(struct connection *connection, size_t bytes)
{
    struct nk_bridge *bridge = connection->bridge;
    connection->received_bytes += bytes;
    nk_user_id user;
    struct nk_bytes tenant = pacer_key_of(connection, &user);
    if (nk_pacer_is_limited(&bridge->pacer, tenant) && count_lost_packets(connection) > 0) {
        nk_pacer_pause(&bridge->pacer, &connection->pause, tenant, bytes,
                       nk_mono_us(&bridge->options.clock));
        nk_counter_add(&nk_budget_metrics(bridge->options.budget)->paced, 1);
    }
}

/* Reports the input of a connection since the last check to the pacer, and measures the input that
 * its pause keeps in the kernel. */
static void measure_input(struct connection *connection)
{
    if (connection->received_bytes > 0 && is_open(&connection->client)) {
        uint32_t lost_count = count_lost_packets(connection);
        if (lost_count > 0) {
            nk_user_id user;
            nk_pacer_record(&connection->bridge->pacer, pacer_key_of(connection, &user),
                            connection->received_bytes, lost_count != connection->lost_count);
        }
        connection->lost_count = lost_count;
    }
    connection->received_bytes = 0;

    int waiting_bytes = 0;
    if (nk_pause_is_active(&connection->pause)) {
        (void)ioctl(connection->client.base.fd, SIOCINQ, &waiting_bytes);
    }
    connection->waiting_bytes = (size_t)waiting_bytes;
}

static void resume_paused_connections(struct nk_bridge *bridge)
{
    uint64_t end_us;
    for (struct nk_pause *pause; (pause = nk_pacer_first_pause(&bridge->pacer, &end_us)) != NULL;) {
        uint64_t now_us = nk_mono_us(&bridge->options.clock);
        if (end_us > now_us) {
            nk_poller_set_deadline(bridge->options.poller, end_us, now_us);
            return;
        }
        nk_pacer_resume(&bridge->pacer, pause);
        update_connection(NK_CONTAINER_OF(pause, struct connection, pause));
    }
}

static void read_client(struct connection *connection)
{
    struct nk_bytes bytes;
    enum nk_err err =
        has_received_close_notify(connection)
            ? NK_UNAVAILABLE
            : read_socket(connection->bridge, &connection->client, NK_BRIDGE_READ_BYTES, &bytes);
    if (err == NK_UNAVAILABLE) {
        audit_abandoned_handshake(connection);
        end_input(connection);
    }
    if (err != NK_OK) {
        return;
    }
    pace_input(connection, bytes.size);
    if (is_lingering(connection)) {
        return;
    }
    connection->has_received = true;
    if (!is_blocked(&connection->client)) {
        connection->has_progressed = true;
        nk_charge_set_stall(&connection->charge, 0);
        nk_account_record_input(connection->base.account);
    }
    if (connection->tls != NULL) {
        bytes = decrypt_input(connection, bytes);
    }
    if (!connection->is_attached) {
        nk_buf_append(&connection->input, bytes);
    } else if (bytes.size > 0) {
        forward_input(connection, bytes);
    }
}

/* ---- The choice of the protocol ---- */

void nk_bridge_switch_init(struct nk_bridge_switch *servers)
{
    *servers = (struct nk_bridge_switch){0};
    nk_mutex_init(&servers->lock);
}

void nk_bridge_switch_deinit(struct nk_bridge_switch *servers)
{
    nk_mutex_deinit(&servers->lock);
}

void nk_bridge_switch_set(struct nk_bridge_switch *servers, enum nk_tls_protocol protocol,
                          nk_bridge_selector *select_bridge, void *ctx)
{
    if (servers != NULL) {
        nk_mutex_lock(&servers->lock);
        servers->servers[protocol].select_bridge = select_bridge;
        servers->servers[protocol].ctx = ctx;
        nk_mutex_unlock(&servers->lock);
    }
}

/* Returns the protocol of a connection's first plaintext. Input that starts with neither the
 * preface nor a method, such as a TLS handshake, remains with the server of the port. */
static enum nk_tls_protocol detect_protocol(const struct connection *connection)
{
    const struct nk_bytes input = nk_buf_bytes(&connection->input);
    if (nk_bytes_starts_with(input, nk_bytes_of_string(HTTP2_METHOD))) {
        return NK_TLS_HTTP2;
    }
    return input.data[0] >= 'A' && input.data[0] <= 'Z'
               ? NK_TLS_HTTP1
               : connection->bridge->options.protocol->tls_protocol;
}

/* Passes a connection to the thread of a bridge, which owns it from then on. */
static void add_connection(struct nk_bridge *bridge, struct connection *connection)
{
    connection->bridge = bridge;
    atomic_fetch_add(&bridge->connection_count, 1);
    if (nk_mpsc_push(&bridge->added, &connection->added_node)) {
        nk_poller_wake(bridge->options.poller);
    }
}

/* Moves a connection that has not been attached to the server of `protocol`, whose bridge opens a
 * new account for it. Closes the connection if that is not possible. */
static void transfer_connection(struct connection *connection, enum nk_tls_protocol protocol)
{
    struct nk_bridge *bridge = connection->bridge;
    struct nk_bridge_switch *servers = bridge->options.servers;

    /* The HTTP/2 server relies on a valid certificate, but the handshake on the HTTP port requires
     * one only if ALPN has selected HTTP/2. */
    if (protocol == NK_TLS_HTTP2 && connection->base.certificate.rejection != NULL) {
        reject_client(connection, NK_AUDIT_TLS, connection->base.certificate.rejection);
        update_connection(connection);
        return;
    }
    nk_mutex_lock(&servers->lock);
    if (servers->servers[protocol].select_bridge != NULL) {
        nk_poller_remove(bridge->options.poller, &connection->client.base);
        nk_list_remove(&connection->link);
        nk_charge_close(&connection->charge);
        atomic_fetch_sub(&bridge->connection_count, 1);
        connection->base.account = NULL;
        connection->base.is_transferred = true;
        add_connection(servers->servers[protocol].select_bridge(servers->servers[protocol].ctx),
                       connection);
    } else {
        close_client(connection);
        update_connection(connection);
    }
    nk_mutex_unlock(&servers->lock);
}

/* ---- Serving connections ---- */

/* Serves the connection that owns a queue's node. Returns false if `node` is NULL. */
static bool serve_connection(struct nk_list *node)
{
    if (node == NULL) {
        return false;
    }
    struct connection *connection = NK_CONTAINER_OF(node, struct connection, queue_link);
    connection->is_muted = false;
    const struct nk_bridge_options *options = &connection->bridge->options;
    bool was_attached = connection->is_attached;
    bool had_input = has_input(connection);
    if (wants_input(connection) && !had_input) {
        read_client(connection);
    }
    if (wants_input(connection) && (was_attached ? had_input : has_input(connection))) {
        if (!was_attached && options->servers != NULL &&
            detect_protocol(connection) != options->protocol->tls_protocol) {
            transfer_connection(connection, detect_protocol(connection));
            return true;
        }
        struct nk_buf input = connection->input;
        nk_buf_init(&connection->input);
        forward_input(connection, nk_buf_bytes(&input));
        nk_buf_deinit(&input);
    }
    update_connection(connection);
    return true;
}

bool nk_bridge_read_next(struct nk_bridge *bridge)
{
    struct nk_list *node = fair_queue_pop(&bridge->readable);
    if (node == NULL) {
        return false;
    }
    nk_user_id tenant =
        nk_account_user(NK_CONTAINER_OF(node, struct connection, queue_link)->base.account);
    nk_bridge_record_turn(bridge, tenant);
    uint64_t started_us = nk_mono_us(&bridge->options.clock);
    (void)serve_connection(node);
    fair_queue_charge(&bridge->readable, nk_map_key_u64(&tenant),
                      nk_mono_us(&bridge->options.clock) - started_us);
    return true;
}

void nk_bridge_record_turn(struct nk_bridge *bridge, nk_user_id tenant)
{
    if (tenant != bridge->last_tenant) {
        bridge->shared_turn_count = SHARED_TURNS;
    } else if (bridge->shared_turn_count > 0) {
        bridge->shared_turn_count--;
    }
    bridge->last_tenant = tenant;
}

bool nk_bridge_is_shared(const struct nk_bridge *bridge)
{
    return bridge->shared_turn_count > 0;
}

static void handle_client_events(struct nk_poller_socket *socket, uint32_t events)
{
    struct connection *connection = NK_CONTAINER_OF(socket, struct connection, client.base);
    if (!is_open(&connection->client)) {
        return;
    }
    if ((events & EPOLLOUT) != 0) {
        connection->has_progressed |= send_unsent(&connection->client) > 0;
    }
    if ((events & (EPOLLHUP | EPOLLERR | EPOLLRDHUP)) != 0) {
        audit_abandoned_handshake(connection);
        close_client(connection);
    } else if ((events & EPOLLIN) != 0) {
        connection->is_muted = nk_list_linked(&connection->queue_link);
        enqueue_connection(connection);
    }
    update_connection(connection);
}

void nk_connection_send(struct nk_connection *connection, struct nk_bytes output)
{
    send_to_client(NK_CONTAINER_OF(connection, struct connection, base), output);
}

void nk_connection_reject(struct nk_connection *base, struct nk_bytes last_output,
                          const char *reason)
{
    struct connection *connection = NK_CONTAINER_OF(base, struct connection, base);
    if (is_open(&connection->client)) {
        send_to_client(connection, last_output);
        reject_client(connection, NK_AUDIT_LIMIT, reason);
        update_connection(connection);
    }
}

/* ---- Adding and removing connections ---- */

struct nk_bridge *nk_bridge_new(const struct nk_bridge_options *options)
{
    struct nk_bridge *bridge = nk_alloc_zero(1, sizeof *bridge);
    bridge->options = *options;
    nk_mpsc_init(&bridge->added);
    nk_reclaim_queue_init(&bridge->reclaimed, options->budget, nk_poller_waker(options->poller));
    nk_list_init(&bridge->open);
    nk_list_init(&bridge->closed);
    nk_list_init(&bridge->unread);
    fair_queue_init(&bridge->readable, SHARED_QUEUE_SOCKET_READS);
    fair_queue_init(&bridge->writable, SHARED_QUEUE_SOCKET_WRITES);
    fair_queue_init(&bridge->started_handshakes, SHARED_QUEUE_HANDSHAKES);
    fair_queue_init(&bridge->new_handshakes, SHARED_QUEUE_HANDSHAKES);
    nk_pacer_init(&bridge->pacer);
    bridge->checked_us = nk_mono_us(&options->clock);
    return bridge;
}

void nk_bridge_add(struct nk_bridge *bridge, int fd, const struct nk_endpoint *peer)
{
    struct connection *connection = nk_alloc(sizeof *connection);
    *connection = (struct connection){
        .base.peer = *peer,
        .client.base = {.fd = fd, .ready = handle_client_events},
        .server.base.fd = -1,
    };
    add_connection(bridge, connection);
}

size_t nk_bridge_connection_count(const struct nk_bridge *bridge)
{
    return atomic_load(&bridge->connection_count);
}

static void start_connection(struct nk_bridge *bridge, struct connection *connection)
{
    const struct nk_bridge_options *options = &bridge->options;
    nk_list_init(&connection->link);
    nk_list_init(&connection->unread_link);
    nk_list_init(&connection->queue_link);
    nk_list_init(&connection->output_link);
    nk_list_append(&bridge->open, &connection->link);
    connection->progress_us = nk_mono_us(&options->clock);
    int fd = connection->client.base.fd;
    set_socket_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    set_socket_option(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, (int)SOCKET_BUFFER_BYTES);
    set_socket_option(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, (int)(NK_STALL_TIMEOUT_US / NK_US_PER_MS));
    if (!bridge->is_stopping) {
        if (options->tls != NULL && !connection->base.is_transferred) {
            connection->tls = nk_tls_stream_new(options->tls, options->protocol->tls_protocol);
        }
        connection->charged_bytes = memory_of(connection);
        connection->base.account = nk_account_open(&connection->charge, &connection->base.peer,
                                                   connection->charged_bytes, &bridge->reclaimed);
    }
    if (connection->base.account == NULL ||
        nk_poller_add(options->poller, &connection->client.base, EPOLLIN) != NK_OK) {
        close_client(connection);
    }
    update_connection(connection);
}

static void start_added_connections(struct nk_bridge *bridge)
{
    struct nk_mpsc_node *node = nk_mpsc_take_all(&bridge->added);
    while (node != NULL) {
        struct connection *connection = NK_CONTAINER_OF(node, struct connection, added_node);
        node = node->next;
        start_connection(bridge, connection);
    }
}

static void free_connections(struct nk_bridge *bridge, struct nk_list *connections)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, connections, link) {
        close_client(connection);
        close_socket(connection->bridge, &connection->server);
        set_unread(connection, false);
        nk_list_remove(&connection->link);
        nk_list_remove(&connection->output_link);
        if (connection->is_attached && bridge->options.protocol->closed != NULL) {
            bridge->options.protocol->closed(&connection->base);
        }
        nk_charge_close(&connection->charge);
        nk_buf_deinit(&connection->input);
        nk_free(connection);
        atomic_fetch_sub(&bridge->connection_count, 1);
    }
}

void nk_bridge_free(struct nk_bridge *bridge)
{
    bridge->is_stopping = true;
    start_added_connections(bridge);
    free_connections(bridge, &bridge->open);
    free_connections(bridge, &bridge->closed);
    fair_queue_deinit(&bridge->readable);
    fair_queue_deinit(&bridge->writable);
    nk_pacer_deinit(&bridge->pacer);
    fair_queue_deinit(&bridge->started_handshakes);
    fair_queue_deinit(&bridge->new_handshakes);
    nk_buf_deinit(&bridge->plaintext);
    nk_buf_deinit(&bridge->ciphertext);
    nk_buf_deinit(&bridge->filtered);
    nk_free(bridge);
}

/* Runs one step of a handshake, and returns false if none is waiting. */
static bool continue_handshake(struct nk_bridge *bridge)
{
    if (!bridge->is_new_handshake_due &&
        serve_connection(fair_queue_pop(&bridge->started_handshakes))) {
        return true;
    }
    bridge->is_new_handshake_due = false;
    return serve_connection(fair_queue_pop(&bridge->new_handshakes)) ||
           serve_connection(fair_queue_pop(&bridge->started_handshakes));
}

/* Continues handshakes for one time slice, and returns whether there were any. Every second slice
 * of a backlog begins with a new handshake, because a client can make a later step the expensive
 * one. */
static bool continue_handshakes(struct nk_bridge *bridge)
{
    if (bridge->options.tls == NULL) {
        return false;
    }
    uint64_t deadline_us = nk_mono_us(&bridge->options.clock) + HANDSHAKE_SLICE_US;
    bool was_due = bridge->is_new_handshake_due;
    bool has_run = false;
    while (continue_handshake(bridge)) {
        has_run = true;
        if (nk_mono_us(&bridge->options.clock) >= deadline_us) {
            bridge->is_new_handshake_due = !was_due;
            break;
        }
    }
    return has_run;
}

void nk_bridge_tick(struct nk_bridge *bridge)
{
    start_added_connections(bridge);
    resume_paused_connections(bridge);
    bool has_output = forward_waiting_output(bridge);
    if (continue_handshakes(bridge) || has_output ||
        fair_queue_owner_count(&bridge->readable) > 0) {
        /* More data may be waiting, and the last step of a handshake may have produced input. */
        nk_poller_wake(bridge->options.poller);
    }
    for (struct nk_charge *charge; (charge = nk_reclaim_queue_take(&bridge->reclaimed)) != NULL;) {
        struct connection *connection = NK_CONTAINER_OF(charge, struct connection, charge);

        close_client(connection);
        update_connection(connection);
    }
    free_connections(bridge, &bridge->closed);
}

void nk_bridge_check_stalls(struct nk_bridge *bridge, uint64_t now_us)
{
    NK_LIST_FOR_EACH (struct connection, connection, &bridge->open, link) {
        measure_input(connection);
        measure_queued_output(connection);
        update_charge(connection);
        request_events(connection);
        enum nk_connection_need need =
            connection->is_attached ? connection->base.need : NK_CONNECTION_NEEDS_INPUT;
        if (is_blocked(&connection->client) || connection->is_flushing) {
            need = NK_CONNECTION_NEEDS_INPUT;
        } else if (nk_list_linked(&connection->queue_link) ||
                   nk_pause_is_active(&connection->pause)) {
            need = NK_CONNECTION_NEEDS_NOTHING;
        }
        if (connection->has_progressed || need == NK_CONNECTION_NEEDS_NOTHING) {
            connection->has_progressed = false;
            connection->progress_us = now_us;
        }
        uint64_t waited_us = now_us - nk_min_u64(connection->progress_us, now_us);
        if (need == NK_CONNECTION_IDLE) {
            waited_us = waited_us < bridge->options.protocol->idle_us
                            ? 0
                            : nk_min_u64(waited_us, NK_STALLED_US);
        }
        nk_charge_set_stall(&connection->charge, waited_us);
    }
    nk_pacer_adjust(&bridge->pacer, nk_max_u64(nk_subtract_or_zero(now_us, bridge->checked_us), 1));
    bridge->checked_us = now_us;
}

void nk_bridge_stop(struct nk_bridge *bridge)
{
    bridge->is_stopping = true;
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &bridge->open, link) {
        if (!connection->is_attached || (connection->base.lingers && connection->is_flushing)) {
            close_client(connection);
            update_connection(connection);
        }
    }
}

void nk_bridge_disconnect_all(struct nk_bridge *bridge)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &bridge->open, link) {
        close_client(connection);
        update_connection(connection);
    }
}

/* ---- Progress ---- */

const struct nk_bridge_progress *nk_bridge_progress(const struct nk_bridge *bridge)
{
    return &bridge->progress;
}

/* Returns whether the server is expected to read more from a connection. The only evidence that it
 * has read EOF is that it closes its socket. */
static bool is_unread(const struct connection *connection)
{
    int queued_bytes = 0;
    return wants_output(connection) &&
           (connection->has_ended ||
            (ioctl(connection->server.base.fd, SIOCOUTQ, &queued_bytes) == 0 && queued_bytes > 0));
}

size_t nk_bridge_unread_count(struct nk_bridge *bridge)
{
    struct connection *oldest;
    while ((oldest = NK_LIST_FIRST(struct connection, &bridge->unread, unread_link)) != NULL &&
           !is_unread(oldest)) {
        set_unread(oldest, false);
    }
    return bridge->unread_count;
}
