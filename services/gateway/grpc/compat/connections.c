/* gRPC does not report when it closes a connection. Before a limit is enforced against a host, the
 * table is therefore swept for that host's closed connections. Other stale entries are removed when
 * their descriptors are reused. */

#include "services/gateway/grpc/compat/connections.h"

#include <linux/sockios.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/host_table.h"
#include "common/base/list.h"

#include "services/gateway/grpc/compat/frames.h"
#include "services/gateway/grpc/compat/read_scheduler.h"

#define CONNECTIONS_WITHOUT_CALLS_MAX ((size_t)1024)

/* The maximum stream memory per client host. The value is higher than the gateway's limit on
 * in-flight bytes. */
#define COST_BYTES_MAX                ((size_t)(320 * NK_MIB))
#define SWEEP_US                      (100 * NK_US_PER_MS)

/* A connection with unsent responses is closed after this long without progress. Only a write of
 * at least PROGRESS_BYTES is progress, because gRPC keeps sending pings to a stalled client. */
#define STALL_TIMEOUT_US              (60 * NK_US_PER_SEC)
#define PROGRESS_BYTES                ((size_t)512)

/* The offset of the ClientHello random, after the record header, the handshake header and the
 * version (RFC 8446, sections 5.1 and 4.1.2). */
#define RANDOM_OFFSET                 ((size_t)11)

struct host {
    struct nk_host base;
    struct nk_list connections;
    size_t without_calls_count;
    size_t cost_bytes;

    /* The earliest time of the next sweep. */
    uint64_t sweep_us;
};

struct connection {
    struct nk_list link;
    struct host *host;
    struct connection_id id;
    struct nk_endpoint peer;
    uint64_t expires_us;

    /* The first bytes received on a TLS connection. */
    uint8_t hello[RANDOM_OFFSET + CONNECTIONS_RANDOM_BYTES];
    size_t hello_size;
    struct frames frames;
    struct read_scheduler_connection scheduler;

    /* The sum of the values passed to connections_credit. */
    int64_t credit_bytes;

    /* The number of unsent responses. While it is not 0, the connection is in port.responding, and
     * `progress_us` is when the client last accepted data. */
    size_t response_count;
    struct nk_list responding_link;
    uint64_t progress_us;

    /* The number of announced writes that have not ended, and whether TCP_CORK is set. */
    size_t write_count;
    bool corked;

    /* `has_no_calls` and `cost_bytes` are this connection's current contribution to the host's
     * totals. */
    bool has_no_calls;
    size_t cost_bytes;
};

static struct {
    /* Protects all other fields and the objects that they point to. */
    pthread_mutex_t lock;

    /* NULL while the port is closed. */
    const struct gateway_grpc_options *options;
    struct nk_map by_fd;

    /* The most recent connection from each address and port. */
    struct nk_map by_peer;

    /* The connections that have not been matched to a TLS session yet, indexed by ClientHello
     * random. */
    struct nk_map by_random;

    /* The records are of type struct host. */
    struct nk_host_table hosts;
    uint64_t last_number;
    uint64_t stream_count;

    /* The connections that have unsent responses. */
    struct nk_list responding;
    bool closing;
    struct read_scheduler scheduler;
} port = {.lock = PTHREAD_MUTEX_INITIALIZER};

static read_scheduler_callback apply_read_scheduler_mode;

static void lock(void)
{
    (void)pthread_mutex_lock(&port.lock);
}

static void unlock(void)
{
    (void)pthread_mutex_unlock(&port.lock);
}

static struct nk_bytes fd_key(const int *fd)
{
    return nk_bytes_of(fd, sizeof *fd);
}

static struct nk_bytes peer_key(const struct nk_endpoint *peer)
{
    return nk_bytes_of(peer, sizeof *peer);
}

static struct nk_bytes random_key(const struct connection *connection)
{
    return nk_bytes_of(connection->hello + RANDOM_OFFSET, CONNECTIONS_RANDOM_BYTES);
}

static struct connection *find_connection(struct connection_id id)
{
    struct connection *connection = nk_map_get(&port.by_fd, fd_key(&id.fd));
    return connection != NULL && connection->id.number == id.number ? connection : NULL;
}

static void audit_rejection(const struct connection *connection, enum nk_audit_check check,
                            const char *reason)
{
    nk_audit(port.options->audit,
             &(struct nk_audit_event){
                 .check = check,
                 .address = connection != NULL ? connection->peer : (struct nk_endpoint){.port = 0},
                 .action = "gRPC connection",
                 .reason = reason});
}

/* ---- Connection table ---- */

/* Updates the host's totals for this connection. A rejected connection contributes nothing. */
static void update_host_totals(struct connection *connection)
{
    const struct frames *frames = &connection->frames;
    bool has_no_calls = frames->violation == NULL && frames->stream_count == 0;
    size_t cost_bytes = frames->violation == NULL ? frames->cost_bytes : 0;
    cost_bytes -= nk_min_size(cost_bytes, (size_t)connection->credit_bytes);
    connection->host->without_calls_count += (size_t)has_no_calls - connection->has_no_calls;
    connection->host->cost_bytes += cost_bytes - connection->cost_bytes;
    connection->has_no_calls = has_no_calls;
    connection->cost_bytes = cost_bytes;
}

/* Shuts down a connection. Reads fail from now on, which makes gRPC close the descriptor. */
static void reject_connection(struct connection *connection, enum nk_audit_check check,
                              const char *reason)
{
    connection->frames.violation = reason;
    update_host_totals(connection);
    audit_rejection(connection, check, reason);
    (void)shutdown(connection->id.fd, SHUT_RDWR);
}

/* Frees a connection, and also its host if this was the last connection. Accepts NULL. */
static void remove_connection(struct connection *connection)
{
    if (connection == NULL) {
        return;
    }
    struct host *host = connection->host;
    host->without_calls_count -= connection->has_no_calls;
    host->cost_bytes -= connection->cost_bytes;
    nk_list_remove(&connection->responding_link);
    nk_list_remove(&connection->link);
    read_scheduler_remove(&port.scheduler, &connection->scheduler);
    nk_host_table_release(&port.hosts, &connection->peer);
    (void)nk_map_remove(&port.by_fd, fd_key(&connection->id.fd));
    if (nk_map_get(&port.by_peer, peer_key(&connection->peer)) == connection) {
        (void)nk_map_remove(&port.by_peer, peer_key(&connection->peer));
    }
    if (nk_map_get(&port.by_random, random_key(connection)) == connection) {
        (void)nk_map_remove(&port.by_random, random_key(connection));
    }
    frames_deinit(&connection->frames);
    nk_free(connection);
}

/* Removes all closed connections from the same host as `open_connection`. For connections with an
 * empty send queue, also stops counting the memory of streams that have been reset. */
static void sweep_host_connections(const struct connection *open_connection)
{
    NK_LIST_FOR_EACH_SAFE (struct connection, connection, &open_connection->host->connections,
                           link) {
        int unsent_bytes = -1;
        if (ioctl(connection->id.fd, SIOCOUTQ, &unsent_bytes) != 0 &&
            connection != open_connection) {
            remove_connection(connection);
        } else if (unsent_bytes == 0) {
            frames_drained(&connection->frames);
            update_host_totals(connection);
        }
    }
}

void connections_init(const struct gateway_grpc_options *options)
{
    lock();
    port.options = options;
    port.stream_count = 0;
    port.closing = false;
    nk_list_init(&port.responding);
    nk_map_init(&port.by_fd);
    nk_map_init(&port.by_peer);
    nk_map_init(&port.by_random);
    nk_host_table_init(&port.hosts, sizeof(struct host));
    read_scheduler_init(&port.scheduler, apply_read_scheduler_mode, nk_mono_us(&options->clock));
    nk_registry_counter(options->metrics, "gateway_admission_pauses_total",
                        "Total number of times that the gateway stopped reading from a gRPC "
                        "connection because too many of its calls were rejected or canceled.",
                        &port.scheduler.pauses);
    nk_registry_counter(options->metrics, "gateway_connection_resumes_total",
                        "Total number of times that the gateway resumed reading from a gRPC "
                        "connection after a burst of calls or a pause.",
                        &port.scheduler.turns);
    unlock();
}

void connections_deinit(void)
{
    lock();
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&port.by_fd, &position)) != NULL) {
        remove_connection(entry->value);
    }
    nk_map_deinit(&port.by_fd);
    nk_map_deinit(&port.by_peer);
    nk_map_deinit(&port.by_random);
    nk_host_table_deinit(&port.hosts);
    port.options = NULL;
    unlock();
}

void connections_hide_new_streams(void)
{
    lock();
    port.closing = true;
    unlock();
}

uint64_t connections_stream_count(void)
{
    lock();
    uint64_t count = port.stream_count;
    unlock();
    return count;
}

static struct connection *add_connection(int fd, const struct nk_endpoint *peer)
{
    remove_connection(nk_map_get(&port.by_fd, fd_key(&fd)));
    struct host *host = nk_host_table_acquire(&port.hosts, peer);
    if (host->base.count == 1) {
        nk_list_init(&host->connections);
    }
    struct connection *connection = nk_alloc(sizeof *connection);
    *connection = (struct connection){
        .host = host, .id = {fd, ++port.last_number}, .peer = *peer, .expires_us = UINT64_MAX};
    frames_init(&connection->frames);
    nk_list_init(&connection->link);
    nk_list_init(&connection->responding_link);
    read_scheduler_connection_init(&connection->scheduler);
    nk_list_append(&host->connections, &connection->link);
    update_host_totals(connection);
    (void)nk_map_put(&port.by_fd, fd_key(&fd), connection);
    (void)nk_map_put(&port.by_peer, peer_key(peer), connection);
    return connection;
}

static const char *exceeded_limit(const struct connection *connection, size_t count_max)
{
    const struct host *host = connection->host;
    return nk_endpoint_is_localhost(&connection->peer) ? NULL
           : host->base.count > count_max / 2 ? "the host uses more than half of all connections"
           : host->without_calls_count > CONNECTIONS_WITHOUT_CALLS_MAX
               ? "this host has too many connections without a call"
               : NULL;
}

/* Gets the remote address of a socket. Returns false if the socket is not connected. */
static bool read_peer(int fd, struct nk_endpoint *out_peer)
{
    struct sockaddr_storage address = {0};
    socklen_t size = sizeof address;
    if (getpeername(fd, (struct sockaddr *)&address, &size) != 0) {
        return false;
    }
    *out_peer = nk_endpoint_of(&address);
    return true;
}

bool connections_add(int fd, size_t count_max)
{
    struct nk_endpoint peer;
    if (!read_peer(fd, &peer)) {
        return false;
    }
    lock();
    struct connection *connection = add_connection(fd, &peer);
    uint64_t now_us = nk_mono_us(&port.options->clock);
    if (exceeded_limit(connection, count_max) != NULL && now_us >= connection->host->sweep_us) {
        connection->host->sweep_us = now_us + SWEEP_US;
        sweep_host_connections(connection);
    }
    const char *violation = exceeded_limit(connection, count_max);
    if (violation != NULL) {
        audit_rejection(connection, NK_AUDIT_LIMIT, violation);
        remove_connection(connection);
    }
    unlock();
    return violation == NULL;
}

struct connection_id connections_find(int fd, bool *out_plaintext)
{
    lock();
    const struct connection *connection = nk_map_get(&port.by_fd, fd_key(&fd));
    struct connection_id id = connection != NULL ? connection->id : (struct connection_id){0};
    *out_plaintext = connection != NULL && port.options->tls == NULL;
    unlock();
    return id;
}

struct connection_id connections_find_peer(const struct nk_endpoint *peer)
{
    lock();
    const struct connection *connection = nk_map_get(&port.by_peer, peer_key(peer));
    struct connection_id id = connection != NULL ? connection->id : (struct connection_id){0};
    unlock();
    return id;
}

void connections_credit(struct connection_id id, int64_t bytes)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        connection->credit_bytes += bytes;
        update_host_totals(connection);
    }
    unlock();
}

/* ---- Corking ---- */

/* Sets or clears TCP_CORK. The call fails harmlessly if the connection has been closed. */
static void update_cork(struct connection *connection)
{
    bool corked = connection->scheduler.mode == READ_SCHEDULER_DRAINING ||
                  connection->write_count > (connection->corked ? 0 : 1);
    int value = corked;
    if (connection->corked != corked) {
        connection->corked = corked;
        (void)setsockopt(connection->id.fd, IPPROTO_TCP, TCP_CORK, &value, sizeof value);
    }
}

void connections_begin_write(struct connection_id id)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        connection->write_count++;
        update_cork(connection);
    }
    unlock();
}

void connections_end_write(struct connection_id id)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        connection->write_count--;
        update_cork(connection);
    }
    unlock();
}

/* ---- Throttling ---- */

/* Returns whether the descriptor still belongs to the connection. gRPC may have closed it while it
 * was blocked, and another part of the process may have reused it. */
static bool owns_descriptor(const struct connection *connection)
{
    struct nk_endpoint peer;
    return read_peer(connection->id.fd, &peer) &&
           nk_bytes_equal(peer_key(&peer), peer_key(&connection->peer));
}

/* Implements read_scheduler_callback. After a read has been denied, gRPC waits for the socket to
 * become readable again. Setting SO_RCVLOWAT, even to its default, makes Linux report waiting
 * data. */
static size_t apply_read_scheduler_mode(struct read_scheduler_connection *throttled)
{
    struct connection *connection = NK_CONTAINER_OF(throttled, struct connection, scheduler);
    if (!owns_descriptor(connection)) {
        return 0;
    }
    if (throttled->mode == READ_SCHEDULER_CLOSING) {
        reject_connection(connection, NK_AUDIT_LIMIT,
                          "too many calls were canceled during a pause");
        return 0;
    }
    update_cork(connection);
    int unread_bytes = 0;
    (void)ioctl(connection->id.fd, SIOCINQ, &unread_bytes);
    int threshold = 1;
    (void)setsockopt(connection->id.fd, SOL_SOCKET, SO_RCVLOWAT, &threshold, sizeof threshold);
    return (size_t)unread_bytes;
}

enum nk_err connections_begin_read(struct connection_id id, size_t *out_bytes_max)
{
    lock();
    const struct connection *connection = find_connection(id);
    size_t bytes_max = connection != NULL
                           ? read_scheduler_read_limit(&port.scheduler, &connection->scheduler)
                           : SIZE_MAX;
    unlock();
    if (bytes_max == 0) {
        /* Nothing would wake gRPC again if the connection has already been shut down. */
        struct pollfd hangup = {.fd = id.fd, .events = POLLRDHUP};
        return poll(&hangup, 1, 0) > 0 ? NK_UNAVAILABLE : NK_BUSY;
    }
    *out_bytes_max = bytes_max;
    return NK_OK;
}

void connections_record_rejection(struct connection_id id, uint64_t deadline_us)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        read_scheduler_record_rejection(&port.scheduler, &connection->scheduler, deadline_us,
                                        nk_mono_us(&port.options->clock));
    }
    unlock();
}

uint64_t connections_tick(uint64_t now_us)
{
    lock();
    uint64_t next_us = read_scheduler_tick(&port.scheduler, now_us);
    unlock();
    return next_us;
}

/* ---- Traffic inspection ---- */

/* Buffers the start of the ClientHello and indexes the connection by the ClientHello's random
 * field. The field must be within the first TLS record, because OpenSSL would otherwise parse a
 * different value. */
static void parse_client_hello(struct connection *connection, struct nk_bytes bytes)
{
    const uint8_t *hello = connection->hello;
    size_t copied = nk_min_size(bytes.size, sizeof connection->hello - connection->hello_size);
    memcpy(connection->hello + connection->hello_size, bytes.data, copied);
    connection->hello_size += copied;
    bool is_complete = connection->hello_size == sizeof connection->hello;
    if (hello[0] != 22 || (is_complete && (hello[5] != 1 || (size_t)(hello[3] << 8 | hello[4]) <
                                                                sizeof connection->hello))) {
        reject_connection(connection, NK_AUDIT_TLS, "the client did not start a TLS handshake");
    } else if (is_complete && nk_map_get(&port.by_random, random_key(connection)) != NULL) {
        reject_connection(connection, NK_AUDIT_TLS,
                          "the ClientHello duplicates that of another connection");
    } else if (is_complete) {
        (void)nk_map_put(&port.by_random, random_key(connection), connection);
    }
}

bool connections_received_tls(struct connection_id id, struct nk_bytes bytes)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL && connection->frames.violation == NULL &&
        connection->hello_size < sizeof connection->hello) {
        parse_client_hello(connection, bytes);
    }
    if (connection != NULL) {
        /* The read ends the connection's turn even if it does not complete a TLS record. */
        read_scheduler_record_read(&port.scheduler, &connection->scheduler,
                                   (struct read_scheduler_read){0},
                                   nk_mono_us(&port.options->clock));
    }
    bool allowed = connection != NULL && connection->frames.violation == NULL;
    unlock();
    return allowed;
}

struct connection_id connections_claim(const uint8_t random[CONNECTIONS_RANDOM_BYTES])
{
    lock();
    const struct connection *connection =
        nk_map_remove(&port.by_random, nk_bytes_of(random, CONNECTIONS_RANDOM_BYTES));
    struct connection_id id = connection != NULL ? connection->id : (struct connection_id){0};
    unlock();
    return id;
}

static void close_costliest_connection(const struct host *host)
{
    struct connection *costliest = NULL;
    NK_LIST_FOR_EACH (struct connection, connection, &host->connections, link) {
        costliest = costliest == NULL || connection->cost_bytes > costliest->cost_bytes ? connection
                                                                                        : costliest;
    }
    NK_ASSERT(costliest != NULL);
    reject_connection(costliest, NK_AUDIT_LIMIT, "the host's open calls exceed the memory limit");
}

static void inspect_received(struct connection *connection, uint8_t *data, size_t size)
{
    struct frames *frames = &connection->frames;
    uint64_t now_us = nk_mono_us(&port.options->clock);
    if (now_us >= connection->expires_us) {
        reject_connection(connection, NK_AUDIT_TLS, "the client certificate has expired");
        return;
    }
    uint64_t streams_before = frames->stream_count;
    uint64_t complete_before = frames->complete_count;
    uint64_t canceled_before = frames->canceled_count;
    frames->closing = port.closing;
    frames_received(frames, data, size, now_us);
    update_host_totals(connection);
    if (frames->violation != NULL) {
        reject_connection(connection, NK_AUDIT_LIMIT, frames->violation);
        return;
    }
    port.stream_count += frames->stream_count - streams_before;
    read_scheduler_record_read(
        &port.scheduler, &connection->scheduler,
        (struct read_scheduler_read){.opened = frames->stream_count - streams_before,
                                     .complete = frames->complete_count - complete_before,
                                     .canceled = frames->canceled_count - canceled_before},
        now_us);
    const struct host *host = connection->host;
    if (host->cost_bytes > COST_BYTES_MAX && !nk_endpoint_is_localhost(&connection->peer)) {
        sweep_host_connections(connection);
        while (host->cost_bytes > COST_BYTES_MAX) {
            close_costliest_connection(host);
        }
    }
}

bool connections_received(struct connection_id id, uint8_t *data, size_t size)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL && connection->frames.violation == NULL) {
        inspect_received(connection, data, size);
    }
    bool allowed = connection != NULL && connection->frames.violation == NULL;
    unlock();
    return allowed;
}

void connections_sent(struct connection_id id, struct nk_bytes bytes, bool drained)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        frames_sent(&connection->frames, bytes);
        if (connection->response_count > 0 && bytes.size >= PROGRESS_BYTES) {
            connection->progress_us = nk_mono_us(&port.options->clock);
        }
        if (drained) {
            frames_drained(&connection->frames);
        }
        update_host_totals(connection);
    }
    unlock();
}

void connections_set_expiry(struct connection_id id, int64_t remaining_ms)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL) {
        connection->expires_us = remaining_ms > 0 ? nk_mono_us(&port.options->clock) +
                                                        (uint64_t)remaining_ms * NK_US_PER_MS
                                                  : 0;
    }
    unlock();
}

void connections_audit_tls_failure(struct connection_id id, const char *reason)
{
    lock();
    if (port.options != NULL) {
        audit_rejection(find_connection(id), NK_AUDIT_TLS, reason);
    }
    unlock();
}

/* ---- Unsent responses ---- */

void connections_add_response(struct connection_id id)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL && connection->response_count++ == 0) {
        connection->progress_us = nk_mono_us(&port.options->clock);
        nk_list_append(&port.responding, &connection->responding_link);
    }
    unlock();
}

void connections_remove_response(struct connection_id id)
{
    lock();
    struct connection *connection = find_connection(id);
    if (connection != NULL && --connection->response_count == 0) {
        nk_list_remove(&connection->responding_link);
    }
    unlock();
}

void connections_close_stalled(uint64_t now_us)
{
    lock();
    NK_LIST_FOR_EACH (struct connection, connection, &port.responding, responding_link) {
        if (connection->frames.violation == NULL &&
            now_us >= connection->progress_us + STALL_TIMEOUT_US && owns_descriptor(connection)) {
            reject_connection(connection, NK_AUDIT_LIMIT,
                              "the client is not reading its responses");
        }
    }
    unlock();
}
