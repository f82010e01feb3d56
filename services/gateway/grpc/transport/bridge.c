/* A connection has two sockets, which close independently. If the client disconnects, the bridge
 * sends EOF to the server and discards its output until it closes too. If the server closes first,
 * the client still receives the remaining output. The connection is freed when both are closed. */

#include "services/gateway/grpc/transport/bridge.h"

#include <errno.h>
#include <linux/sockios.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/alloc.h"
#include "common/base/mpsc.h"
#include "services/gateway/grpc/transport/frames.h"

/* A read from a client covers a whole flow control window with its headers and cancellations, so
 * that an overloaded gateway does not start calls that are canceled later in the same backlog. */
#define INPUT_READ_BYTES     ((size_t)(128 * NK_KIB))
#define OUTPUT_READ_BYTES    ((size_t)(64 * NK_KIB))

/* The number of reads from a socket pair before the worker serves its other sockets. */
#define OUTPUT_READS_MAX     8

/* The kernel doubles this size. The result is the most that either direction of a pair holds. */
#define PAIR_BUFFER_BYTES    ((size_t)(128 * NK_KIB))

/* Limits the unsent data in a TCP socket, which could otherwise grow to several MiB. */
#define UNSENT_BYTES_MAX     ((size_t)(128 * NK_KIB))

/* The time from accepting a connection until the first HTTP/2 frame, including a TLS handshake. */
#define HANDSHAKE_TIMEOUT_US (10 * NK_US_PER_SEC)

/* A step of a TLS handshake can take milliseconds, so each tick starts steps only for this long,
 * and at most this many. */
#define HANDSHAKE_BUDGET_US  NK_US_PER_MS
#define HANDSHAKE_STEPS_MAX  16

/* The kernel closes a connection whose data stays unacknowledged for this long. */
#define UNACKNOWLEDGED_MS    20000

/* A connection with unsent responses is closed after this long without progress. Only a write of
 * at least PROGRESS_BYTES is progress, because gRPC keeps sending pings to a stalled client. */
#define STALL_TIMEOUT_US     (60 * NK_US_PER_SEC)
#define PROGRESS_BYTES       ((size_t)512)

/* A socket, whose descriptor is -1 while it is not open, and the data that it has not accepted. */
struct peer_socket {
    struct poller_socket base;
    struct nk_buf unsent;
};

struct connection {
    struct bridge *bridge;
    uint64_t id;
    struct bridge_client identity;
    struct connection_entry entry;
    struct peer_socket client;
    struct peer_socket server;

    /* NULL without TLS. */
    struct nk_tls_stream *tls;
    struct frames frames;
    struct read_scheduler_connection scheduler;

    /* The nodes in bridge.added, in bridge.open or bridge.closed, in bridge.unread and in
     * bridge.handshakes. */
    struct nk_mpsc_node added_node;
    struct nk_list link;
    struct nk_list unread_link;
    struct nk_list handshake_link;

    /* Whether the server has been given a socket, which it may since have closed. */
    bool is_attached;
    bool is_corked;
    uint64_t accepted_us;
    uint64_t received_us;

    /* The sum of the values passed to bridge_credit. */
    int64_t credit_bytes;

    /* The number of unsent responses, and when the client last accepted data or had none to
     * accept. */
    size_t response_count;
    uint64_t progress_us;
};

struct bridge {
    struct bridge_options options;

    /* Any thread may use these two fields. */
    struct nk_mpsc added;
    _Atomic size_t connection_count;

    struct nk_list open;
    struct nk_map by_id;

    /* The connections that the next tick frees. Their events may still be pending until then. */
    struct nk_list closed;

    /* The connections whose input the server may not have read yet, oldest first. */
    struct nk_list unread;
    size_t unread_count;

    /* The connections whose TLS handshakes have input, oldest first. */
    struct nk_list handshakes;
    struct read_scheduler scheduler;
    struct bridge_progress progress;
    bool is_input_suspended;
    bool is_stopping;

    /* Scratch memory for the data of one read, before and after TLS and the frame filter. */
    uint8_t received[INPUT_READ_BYTES];
    struct nk_buf plaintext;
    struct nk_buf ciphertext;
    struct nk_buf filtered;
};

static uint64_t now_us(const struct bridge *bridge)
{
    return nk_mono_us(&bridge->options.clock);
}

static uint64_t random_u64(void)
{
    uint64_t number;
    ssize_t size = getrandom(&number, sizeof number, 0);
    NK_ASSERT(size == (ssize_t)sizeof number);
    return number;
}

static struct connection *find_connection(const struct bridge *bridge, uint64_t id)
{
    return nk_map_get(&bridge->by_id, nk_map_key_u64(&id));
}

/* ---- Sockets ---- */

static bool is_open(const struct peer_socket *socket)
{
    return socket->base.fd >= 0;
}

static bool is_blocked(const struct peer_socket *socket)
{
    return socket->unsent.size > 0;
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

/* Sends buffered data, and returns the number of bytes sent. */
static size_t send_unsent(struct peer_socket *socket)
{
    struct nk_buf unsent = socket->unsent;
    nk_buf_init(&socket->unsent);
    size_t sent = send_data(socket, nk_buf_bytes(&unsent));
    nk_buf_deinit(&unsent);
    return sent;
}

/* Reads into bridge->received. Returns NK_BUSY if no data is available, or NK_UNAVAILABLE at EOF or
 * after a failure. */
static enum nk_err read_socket(struct bridge *bridge, const struct peer_socket *socket,
                               size_t bytes_max, struct nk_bytes *out_bytes)
{
    ssize_t size =
        recv(socket->base.fd, bridge->received, nk_min_size(bytes_max, sizeof bridge->received), 0);
    if (size <= 0) {
        return size < 0 && (errno == EAGAIN || errno == EINTR) ? NK_BUSY : NK_UNAVAILABLE;
    }
    *out_bytes = nk_bytes_of(bridge->received, (size_t)size);
    return NK_OK;
}

static void close_socket(struct peer_socket *socket)
{
    if (is_open(socket)) {
        (void)close(socket->base.fd);
        socket->base.fd = -1;
        nk_buf_deinit(&socket->unsent);
    }
}

/* ---- The state of a connection ---- */

static void set_unread(struct connection *connection, bool is_unread)
{
    struct bridge *bridge = connection->bridge;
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
    return is_blocked(socket) ? socket->unsent.capacity + 2 * PAIR_BUFFER_BYTES : 0;
}

static void report_usage(struct connection *connection)
{
    struct frames *frames = &connection->frames;
    if (!is_blocked(&connection->client)) {
        frames_drained(frames);
    }
    size_t credit_bytes = nk_min_size(frames->cost_bytes, (size_t)connection->credit_bytes);
    size_t buffer_bytes = blocked_bytes(&connection->client) + blocked_bytes(&connection->server);
    struct connection_usage usage = {
        .phase = !frames->has_frames         ? CONNECTION_HANDSHAKE
                 : frames->stream_count == 0 ? CONNECTION_WITHOUT_CALLS
                                             : CONNECTION_USED,
        .cost_bytes = frames->cost_bytes - credit_bytes + buffer_bytes,
        .blocked_bytes = buffer_bytes,
        .received_us = connection->received_us,
    };
    usage.unmetered_bytes =
        nk_min_size(usage.cost_bytes, frames->unmetered_bytes + usage.blocked_bytes);
    connection_table_update(connection->bridge->options.table, &connection->entry, usage);
}

static bool wants_input(const struct connection *connection)
{
    return connection->scheduler.mode != READ_SCHEDULER_BLOCKED &&
           !is_blocked(&connection->server) &&
           (is_open(&connection->server) || !connection->is_attached);
}

static void request_events(struct connection *connection)
{
    struct poller *poller = connection->bridge->options.poller;
    struct peer_socket *client = &connection->client;
    struct peer_socket *server = &connection->server;
    if (is_open(client)) {
        uint32_t input_events = nk_list_linked(&connection->handshake_link) ? 0u
                                : wants_input(connection)                   ? EPOLLIN
                                                                            : EPOLLRDHUP;
        poller_modify(poller, &client->base, input_events | (is_blocked(client) ? EPOLLOUT : 0u));
    }
    if (is_open(server)) {
        poller_modify(poller, &server->base,
                      (is_blocked(client) ? 0u : EPOLLIN) | (is_blocked(server) ? EPOLLOUT : 0u));
    }
}

static void close_client(struct connection *connection)
{
    struct bridge *bridge = connection->bridge;
    if (!is_open(&connection->client)) {
        return;
    }
    connection_table_remove(bridge->options.table, &connection->entry);
    read_scheduler_remove(&bridge->scheduler, &connection->scheduler);
    nk_list_remove(&connection->handshake_link);
    close_socket(&connection->client);
    nk_tls_stream_free(&connection->tls);
    if (is_open(&connection->server)) {
        nk_buf_deinit(&connection->server.unsent);
        (void)shutdown(connection->server.base.fd, SHUT_WR);
        set_unread(connection, true);
    }
}

static void reject_client(struct connection *connection, enum nk_audit_check check,
                          const char *reason)
{
    connection_table_audit(connection->bridge->options.table, &connection->entry, check, reason);
    close_client(connection);
}

/* Completes any change of a connection. It applies the new state to the table and the poller, or
 * schedules the connection to be freed. */
static void update_connection(struct connection *connection)
{
    if (connection->is_attached && !is_open(&connection->server) &&
        !is_blocked(&connection->client)) {
        close_client(connection);
    }
    if (is_open(&connection->client)) {
        report_usage(connection);
    } else if (!is_open(&connection->server)) {
        nk_list_remove(&connection->link);
        nk_list_append(&connection->bridge->closed, &connection->link);
    }
    request_events(connection);
}

/* ---- From the server to the client ---- */

static bool owes_output(const struct connection *connection)
{
    return connection->response_count > 0 || is_blocked(&connection->client);
}

static void send_to_client(struct connection *connection, struct nk_bytes bytes)
{
    bool owed_output = owes_output(connection);
    if (send_data(&connection->client, bytes) >= PROGRESS_BYTES || !owed_output) {
        connection->progress_us = now_us(connection->bridge);
    }
}

static void forward_output(struct connection *connection, struct nk_bytes bytes)
{
    struct bridge *bridge = connection->bridge;
    frames_sent(&connection->frames, bytes);
    if (connection->tls != NULL) {
        nk_buf_clear(&bridge->ciphertext);
        if (nk_tls_stream_send(connection->tls, bytes, &bridge->ciphertext) != NK_OK) {
            close_client(connection);
        }
        bytes = nk_buf_bytes(&bridge->ciphertext);
    }
    send_to_client(connection, bytes);
}

/* Reads the server's output while the client accepts it. After a hangup, reads all remaining
 * output, which the size of the pair limits, because the poller would keep reporting the hangup. */
static void read_server(struct connection *connection, bool has_hung_up)
{
    struct bridge *bridge = connection->bridge;
    bridge->progress.output_count++;
    for (int i = 0; has_hung_up || (i < OUTPUT_READS_MAX && !is_blocked(&connection->client));
         i++) {
        struct nk_bytes bytes;
        enum nk_err err = read_socket(bridge, &connection->server, OUTPUT_READ_BYTES, &bytes);
        if (err == NK_UNAVAILABLE) {
            close_socket(&connection->server);
            set_unread(connection, false);
        }
        if (err != NK_OK) {
            return;
        }
        forward_output(connection, bytes);
        if (bytes.size < OUTPUT_READ_BYTES && !has_hung_up) {
            return;
        }
    }
}

static void handle_server_events(struct poller_socket *socket, uint32_t events)
{
    struct connection *connection = NK_CONTAINER_OF(socket, struct connection, server.base);
    if ((events & EPOLLOUT) != 0 && send_unsent(&connection->server) > 0) {
        set_unread(connection, true);
    }
    if ((events & (EPOLLIN | EPOLLHUP | EPOLLERR)) != 0) {
        read_server(connection, (events & (EPOLLHUP | EPOLLERR)) != 0);
    }
    update_connection(connection);
}

/* ---- From the client to the server ---- */

/* Creates the socket pair. Returns NK_BUSY if the process is out of descriptors. */
static enum nk_err attach_server(struct connection *connection)
{
    const struct bridge_options *options = &connection->bridge->options;
    int pair[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, pair) != 0) {
        return NK_BUSY;
    }
    connection->server.base = (struct poller_socket){.fd = pair[0], .ready = handle_server_events};
    enum nk_err err = poller_add(options->poller, &connection->server.base, EPOLLIN);
    if (err != NK_OK) {
        close_socket(&connection->server);
        (void)close(pair[1]);
        return err;
    }
    set_socket_option(pair[0], SOL_SOCKET, SO_SNDBUF, (int)PAIR_BUFFER_BYTES);
    set_socket_option(pair[1], SOL_SOCKET, SO_SNDBUF, (int)PAIR_BUFFER_BYTES);
    connection->is_attached = true;
    options->attach(options->ctx, pair[1]);
    return NK_OK;
}

/* Replaces *bytes with their plaintext. Returns the reason for rejecting the client, or NULL. */
static const char *decrypt_input(struct connection *connection, struct nk_bytes *bytes,
                                 bool *out_is_closed)
{
    struct bridge *bridge = connection->bridge;
    const char *reason = NULL;
    nk_buf_clear(&bridge->plaintext);
    nk_buf_clear(&bridge->ciphertext);
    *out_is_closed = nk_tls_stream_receive(connection->tls, *bytes, &bridge->plaintext,
                                           &bridge->ciphertext, &reason) != NK_OK;
    send_to_client(connection, nk_buf_bytes(&bridge->ciphertext));
    connection->identity.certificate = *nk_tls_stream_client(connection->tls);
    *bytes = nk_buf_bytes(&bridge->plaintext);
    return reason;
}

/* Filters HTTP/2 data and passes it to the server. */
static void forward_input(struct connection *connection, struct nk_bytes bytes)
{
    struct bridge *bridge = connection->bridge;
    struct frames *frames = &connection->frames;
    const struct frames before = *frames;
    frames->closing = bridge->is_stopping;
    nk_buf_clear(&bridge->filtered);
    frames_received(frames, bytes, connection->received_us, &bridge->filtered);
    if (frames->violation != NULL) {
        reject_client(connection, NK_AUDIT_LIMIT, frames->violation);
        return;
    }
    if (bridge->filtered.size > 0 && !connection->is_attached &&
        attach_server(connection) != NK_OK) {
        reject_client(connection, NK_AUDIT_LIMIT, "the gateway is out of file descriptors");
        return;
    }
    if (send_data(&connection->server, nk_buf_bytes(&bridge->filtered)) > 0) {
        set_unread(connection, true);
    }
    const struct read_scheduler_read read = {
        .opened = frames->stream_count - before.stream_count,
        .complete = frames->complete_count - before.complete_count,
        .canceled = frames->canceled_count - before.canceled_count,
    };
    bridge->progress.input_count++;
    bridge->progress.message_read_count += frames->data_bytes > before.data_bytes;
    bridge->progress.stream_count += read.opened;
    bridge->progress.request_count += read.complete;
    read_scheduler_record_read(&bridge->scheduler, &connection->scheduler, read,
                               connection->received_us);
}

static void read_client(struct connection *connection)
{
    struct bridge *bridge = connection->bridge;
    size_t bytes_max = read_scheduler_read_limit(&bridge->scheduler, &connection->scheduler);
    if (bytes_max == 0 || !wants_input(connection)) {
        return;
    }
    struct nk_bytes bytes;
    enum nk_err err = read_socket(bridge, &connection->client, bytes_max, &bytes);
    if (err == NK_BUSY) {
        return;
    }
    bool is_closed = err != NK_OK;
    const char *rejection = NULL;
    if (!is_closed && connection->tls != NULL) {
        rejection = decrypt_input(connection, &bytes, &is_closed);
    }
    if (rejection != NULL) {
        reject_client(connection, NK_AUDIT_TLS, rejection);
    } else if (is_closed) {
        close_client(connection);
    } else {
        connection->received_us = now_us(bridge);
        forward_input(connection, bytes);
    }
}

static void handle_client_events(struct poller_socket *socket, uint32_t events)
{
    struct connection *connection = NK_CONTAINER_OF(socket, struct connection, client.base);
    if (!is_open(&connection->client)) {
        return;
    }
    if ((events & EPOLLOUT) != 0 && send_unsent(&connection->client) > 0) {
        connection->progress_us = now_us(connection->bridge);
    }
    if ((events & (EPOLLHUP | EPOLLERR | EPOLLRDHUP)) != 0) {
        close_client(connection);
    } else if ((events & EPOLLIN) != 0 && connection->tls != NULL && !connection->is_attached) {
        nk_list_append(&connection->bridge->handshakes, &connection->handshake_link);
    } else if ((events & EPOLLIN) != 0 && !connection->bridge->is_input_suspended) {
        read_client(connection);
    }
    update_connection(connection);
}

/* Implements read_scheduler_callback. */
static size_t apply_read_scheduler_mode(struct read_scheduler_connection *scheduled)
{
    struct connection *connection = NK_CONTAINER_OF(scheduled, struct connection, scheduler);
    int fd = connection->client.base.fd;
    if (scheduled->mode == READ_SCHEDULER_CLOSING) {
        /* The poller reports the hangup, because the scheduler must not be called from here. */
        connection_table_audit(connection->bridge->options.table, &connection->entry,
                               NK_AUDIT_LIMIT, "too many calls were canceled during a pause");
        (void)shutdown(fd, SHUT_RDWR);
        return 0;
    }
    if (connection->is_corked != (scheduled->mode == READ_SCHEDULER_DRAINING)) {
        connection->is_corked = !connection->is_corked;
        set_socket_option(fd, IPPROTO_TCP, TCP_CORK, connection->is_corked);
    }
    request_events(connection);
    int unread_bytes = 0;
    (void)ioctl(fd, SIOCINQ, &unread_bytes);
    return (size_t)unread_bytes;
}

/* ---- Adding and removing connections ---- */

struct bridge *bridge_new(const struct bridge_options *options)
{
    struct bridge *bridge = nk_alloc_zero(1, sizeof *bridge);
    bridge->options = *options;
    nk_mpsc_init(&bridge->added);
    nk_list_init(&bridge->open);
    nk_list_init(&bridge->closed);
    nk_list_init(&bridge->unread);
    nk_list_init(&bridge->handshakes);
    nk_map_init(&bridge->by_id);
    read_scheduler_init(&bridge->scheduler, apply_read_scheduler_mode, options->metrics,
                        random_u64());
    return bridge;
}

enum nk_err bridge_add(struct bridge *bridge, int fd, const struct nk_endpoint *peer)
{
    struct connection *connection = nk_alloc(sizeof *connection);
    uint64_t now = now_us(bridge);
    *connection = (struct connection){
        .bridge = bridge,
        .identity.address = *peer,
        .identity.user = bridge->options.table->initial_user,
        .entry = {.fd = fd, .peer = *peer},
        .client.base = {.fd = fd, .ready = handle_client_events},
        .server.base.fd = -1,
        .accepted_us = now,
        .received_us = now,
    };
    enum nk_err err = connection_table_add(bridge->options.table, &connection->entry, now);
    if (err != NK_OK) {
        (void)close(fd);
        nk_free(connection);
        return err;
    }
    atomic_fetch_add(&bridge->connection_count, 1);
    if (nk_mpsc_push(&bridge->added, &connection->added_node)) {
        poller_wake(bridge->options.poller);
    }
    return NK_OK;
}

size_t bridge_connection_count(const struct bridge *bridge)
{
    return atomic_load(&bridge->connection_count);
}

static void start_connection(struct bridge *bridge, struct connection *connection)
{
    do {
        connection->id = random_u64();
    } while (find_connection(bridge, connection->id) != NULL);
    (void)nk_map_put(&bridge->by_id, nk_map_key_u64(&connection->id), connection);
    frames_init(&connection->frames, connection->id);
    read_scheduler_connection_init(&connection->scheduler);
    nk_list_init(&connection->link);
    nk_list_init(&connection->unread_link);
    nk_list_init(&connection->handshake_link);
    nk_list_append(&bridge->open, &connection->link);
    int fd = connection->client.base.fd;
    set_socket_option(fd, IPPROTO_TCP, TCP_NODELAY, 1);
    set_socket_option(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, (int)UNSENT_BYTES_MAX);
    set_socket_option(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS);
    if (bridge->is_stopping ||
        poller_add(bridge->options.poller, &connection->client.base, EPOLLIN) != NK_OK) {
        close_client(connection);
        update_connection(connection);
    } else if (bridge->options.tls != NULL) {
        connection->tls = nk_tls_stream_new(bridge->options.tls);
    }
}

static void start_added_connections(struct bridge *bridge)
{
    struct nk_mpsc_node *node = nk_mpsc_take_all(&bridge->added);
    while (node != NULL) {
        struct connection *connection = NK_CONTAINER_OF(node, struct connection, added_node);
        node = node->next;
        start_connection(bridge, connection);
    }
}

static void free_connections(struct bridge *bridge, struct nk_list *connections)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, connections, link) {
        close_client(connection);
        close_socket(&connection->server);
        set_unread(connection, false);
        nk_list_remove(&connection->link);
        (void)nk_map_remove(&bridge->by_id, nk_map_key_u64(&connection->id));
        frames_deinit(&connection->frames);
        nk_free(connection);
        atomic_fetch_sub(&bridge->connection_count, 1);
    }
}

void bridge_free(struct bridge *bridge)
{
    bridge->is_stopping = true;
    start_added_connections(bridge);
    free_connections(bridge, &bridge->open);
    free_connections(bridge, &bridge->closed);
    nk_map_deinit(&bridge->by_id);
    nk_buf_deinit(&bridge->plaintext);
    nk_buf_deinit(&bridge->ciphertext);
    nk_buf_deinit(&bridge->filtered);
    nk_free(bridge);
}

/* Continues the oldest handshakes, and returns whether there were any. */
static bool continue_handshakes(struct bridge *bridge, uint64_t deadline_us)
{
    int count = 0;
    while (!nk_list_empty(&bridge->handshakes) && count < HANDSHAKE_STEPS_MAX &&
           (count == 0 || now_us(bridge) < deadline_us)) {
        struct connection *connection =
            NK_LIST_FIRST(struct connection, &bridge->handshakes, handshake_link);
        nk_list_remove(&connection->handshake_link);
        read_client(connection);
        update_connection(connection);
        count++;
    }
    return count > 0;
}

uint64_t bridge_tick(struct bridge *bridge, uint64_t now)
{
    start_added_connections(bridge);
    if (continue_handshakes(bridge, now + HANDSHAKE_BUDGET_US)) {
        /* More handshakes may be waiting, and the last step may have produced input. */
        poller_wake(bridge->options.poller);
    }
    free_connections(bridge, &bridge->closed);
    return read_scheduler_tick(&bridge->scheduler, now);
}

void bridge_close_expired(struct bridge *bridge, uint64_t now)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &bridge->open, link) {
        if (!is_open(&connection->client)) {
            continue;
        }
        if (!connection->frames.has_frames &&
            now >= connection->accepted_us + HANDSHAKE_TIMEOUT_US) {
            close_client(connection);
            update_connection(connection);
        } else if (owes_output(connection) && now >= connection->progress_us + STALL_TIMEOUT_US) {
            reject_client(connection, NK_AUDIT_LIMIT, "the client is not reading its responses");
            update_connection(connection);
        }
    }
}

void bridge_stop(struct bridge *bridge)
{
    bridge->is_stopping = true;
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &bridge->open, link) {
        if (!connection->is_attached) {
            close_client(connection);
            update_connection(connection);
        }
    }
}

void bridge_disconnect_all(struct bridge *bridge)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &bridge->open, link) {
        close_client(connection);
        update_connection(connection);
    }
}

/* ---- Progress ---- */

void bridge_suspend_input(struct bridge *bridge, bool is_suspended)
{
    bridge->is_input_suspended = is_suspended;
}

const struct bridge_progress *bridge_progress(const struct bridge *bridge)
{
    return &bridge->progress;
}

/* Returns whether the server is expected to read more from a connection. The only evidence that it
 * has read EOF is that it closes its socket. */
static bool is_unread(const struct connection *connection)
{
    int queued_bytes = 0;
    return !is_open(&connection->client) ||
           (!is_blocked(&connection->client) &&
            ioctl(connection->server.base.fd, SIOCOUTQ, &queued_bytes) == 0 && queued_bytes > 0);
}

size_t bridge_unread_count(struct bridge *bridge)
{
    struct connection *oldest;
    while ((oldest = NK_LIST_FIRST(struct connection, &bridge->unread, unread_link)) != NULL &&
           !is_unread(oldest)) {
        set_unread(oldest, false);
    }
    return bridge->unread_count;
}

/* ---- Calls ---- */

const struct bridge_client *bridge_find(const struct bridge *bridge, uint64_t id)
{
    const struct connection *connection = find_connection(bridge, id);
    return connection != NULL ? &connection->identity : NULL;
}

void bridge_set_user(struct bridge *bridge, uint64_t id, nk_share_user user)
{
    struct connection *connection = find_connection(bridge, id);
    if (connection != NULL) {
        connection->identity.user = user;
        connection_table_set_user(bridge->options.table, &connection->entry, user);
    }
}

void bridge_record_rejection(struct bridge *bridge, uint64_t id, uint64_t deadline_us)
{
    struct connection *connection = find_connection(bridge, id);
    if (connection != NULL && is_open(&connection->client)) {
        read_scheduler_record_rejection(&bridge->scheduler, &connection->scheduler, deadline_us,
                                        now_us(bridge));
        request_events(connection);
    }
}

void bridge_credit(struct bridge *bridge, uint64_t id, int64_t bytes)
{
    struct connection *connection = find_connection(bridge, id);
    if (connection == NULL) {
        return;
    }
    /* The stream of a finished call is still charged until its status has been forwarded. */
    if (bytes < 0 && is_open(&connection->server)) {
        read_server(connection, false);
    }
    connection->credit_bytes += bytes;
    update_connection(connection);
}

void bridge_add_response(struct bridge *bridge, uint64_t id)
{
    struct connection *connection = find_connection(bridge, id);
    if (connection != NULL) {
        connection->progress_us =
            owes_output(connection) ? connection->progress_us : now_us(bridge);
        connection->response_count++;
    }
}

void bridge_remove_response(struct bridge *bridge, uint64_t id)
{
    struct connection *connection = find_connection(bridge, id);
    if (connection != NULL) {
        connection->response_count--;
    }
}
