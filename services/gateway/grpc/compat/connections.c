/* gRPC does not tell when it closes a connection.  So a host is swept for closed ones before a
 * limit is held against it, and all others are forgotten when their descriptors come again. */

#include "services/gateway/grpc/compat/connections.h"

#include <linux/sockios.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/list.h"

#include "services/gateway/grpc/compat/frames.h"

#define NEW_MAX        ((size_t)1024)
#define COST_BYTES_MAX ((size_t)(320 * NK_MIB)) /* what the gateway may have in flight, and more */
#define SWEEP_US       (100 * NK_US_PER_MS)

/* The heads of a TLS record and of a ClientHello, and a version (RFC 8446, 5.1 and 4.1.2). */
#define RANDOM_AT      ((size_t)11)

struct host {
    struct nk_list connections;
    size_t count;
    size_t new_count;
    size_t cost_bytes;
    uint64_t sweep_us; /* not again before */
};

struct connection {
    struct nk_list link;
    struct host *host;
    struct connection_id id;
    struct nk_endpoint peer;
    uint64_t expires_us;
    uint8_t hello[RANDOM_AT + CONNECTIONS_RANDOM_BYTES]; /* its first bytes, with TLS */
    size_t hello_size;
    struct frames frames;
    bool is_new; /* these two as the host has them */
    size_t cost_bytes;
};

static struct {
    pthread_mutex_t lock;                       /* protects all below, and what it points to */
    const struct gateway_grpc_options *options; /* NULL: there is no port */
    struct nk_map by_fd;
    struct nk_map by_random; /* those that no TLS session has claimed yet */
    struct nk_map hosts;     /* by IP address */
    uint64_t number_last;
    uint64_t stream_count;
    bool closing;
} port = {.lock = PTHREAD_MUTEX_INITIALIZER};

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

static struct nk_bytes host_key(const struct nk_endpoint *peer)
{
    return nk_bytes_of(peer->ip, sizeof peer->ip);
}

static struct nk_bytes random_key(const struct connection *connection)
{
    return nk_bytes_of(connection->hello + RANDOM_AT, CONNECTIONS_RANDOM_BYTES);
}

static struct connection *find(struct connection_id id)
{
    struct connection *connection = nk_map_get(&port.by_fd, fd_key(&id.fd));
    return connection != NULL && connection->id.number == id.number ? connection : NULL;
}

static void tell_audit(const struct connection *connection, enum nk_audit_check check,
                       const char *reason)
{
    nk_audit(port.options->audit,
             &(struct nk_audit_event){
                 .check = check,
                 .address = connection != NULL ? connection->peer : (struct nk_endpoint){.port = 0},
                 .action = "gRPC connection",
                 .reason = reason});
}

/* ---- The table ---- */

/* Brings the sums of its host up to date.  One that is refused counts for nothing. */
static void settle(struct connection *connection)
{
    const struct frames *frames = &connection->frames;
    bool is_new = frames->refusal == NULL && frames->stream_count == 0;
    size_t cost_bytes = frames->refusal == NULL ? frames->cost_bytes : 0;
    connection->host->new_count += (size_t)is_new - connection->is_new;
    connection->host->cost_bytes += cost_bytes - connection->cost_bytes;
    connection->is_new = is_new;
    connection->cost_bytes = cost_bytes;
}

/* With its host, if that has no other.  NULL is a no-op. */
static void forget(struct connection *connection)
{
    if (connection == NULL) {
        return;
    }
    struct host *host = connection->host;
    host->new_count -= connection->is_new;
    host->cost_bytes -= connection->cost_bytes;
    nk_list_remove(&connection->link);
    if (--host->count == 0) {
        nk_free(nk_map_remove(&port.hosts, host_key(&connection->peer)));
    }
    (void)nk_map_remove(&port.by_fd, fd_key(&connection->id.fd));
    if (nk_map_get(&port.by_random, random_key(connection)) == connection) {
        (void)nk_map_remove(&port.by_random, random_key(connection));
    }
    frames_deinit(&connection->frames);
    nk_free(connection);
}

/* Forgets the closed ones of the host of `open`, and finds those that are drained. */
static void sweep(const struct connection *open)
{
    struct nk_list *list = &open->host->connections;
    for (struct nk_list *at = list->next; at != list;) {
        struct connection *connection = NK_CONTAINER_OF(at, struct connection, link);
        at = at->next;
        int unsent_bytes = -1;
        if (ioctl(connection->id.fd, SIOCOUTQ, &unsent_bytes) != 0 && connection != open) {
            forget(connection);
        } else if (unsent_bytes == 0) {
            frames_drained(&connection->frames);
            settle(connection);
        }
    }
}

void connections_begin(const struct gateway_grpc_options *options)
{
    lock();
    port.options = options;
    port.stream_count = 0;
    port.closing = false;
    nk_map_init(&port.by_fd);
    nk_map_init(&port.by_random);
    nk_map_init(&port.hosts);
    unlock();
}

void connections_end(void)
{
    lock();
    size_t position = 0;
    const struct nk_map_entry *entry;
    while ((entry = nk_map_next(&port.by_fd, &position)) != NULL) {
        forget(entry->value);
    }
    nk_map_deinit(&port.by_fd);
    nk_map_deinit(&port.by_random);
    nk_map_deinit(&port.hosts);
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

static struct connection *add(int fd, const struct nk_endpoint *peer)
{
    forget(nk_map_get(&port.by_fd, fd_key(&fd)));
    struct host *host = nk_map_get(&port.hosts, host_key(peer));
    if (host == NULL) {
        host = nk_alloc_zero(1, sizeof *host);
        nk_list_init(&host->connections);
        (void)nk_map_put(&port.hosts, host_key(peer), host);
    }
    struct connection *connection = nk_alloc(sizeof *connection);
    *connection = (struct connection){
        .host = host, .id = {fd, ++port.number_last}, .peer = *peer, .expires_us = UINT64_MAX};
    frames_init(&connection->frames);
    nk_list_init(&connection->link);
    nk_list_append(&host->connections, &connection->link);
    host->count++;
    settle(connection);
    (void)nk_map_put(&port.by_fd, fd_key(&fd), connection);
    return connection;
}

static const char *excess_of(const struct connection *connection, size_t count_max)
{
    const struct host *host = connection->host;
    return nk_endpoint_is_localhost(&connection->peer) ? NULL
           : host->count > count_max / 2               ? "its host has half of all connections"
           : host->new_count > NEW_MAX ? "its host has too many connections without a call"
                                       : NULL;
}

bool connections_add(int fd, size_t count_max)
{
    struct sockaddr_storage address = {0};
    socklen_t size = sizeof address;
    if (getpeername(fd, (struct sockaddr *)&address, &size) != 0) {
        return false; /* the client has gone */
    }
    struct nk_endpoint peer = nk_endpoint_of(&address);
    lock();
    struct connection *connection = add(fd, &peer);
    uint64_t now_us = nk_mono_us(&port.options->clock);
    if (excess_of(connection, count_max) != NULL && now_us >= connection->host->sweep_us) {
        connection->host->sweep_us = now_us + SWEEP_US;
        sweep(connection);
    }
    const char *excess = excess_of(connection, count_max);
    if (excess != NULL) {
        tell_audit(connection, NK_AUDIT_LIMIT, excess);
        forget(connection);
    }
    unlock();
    return excess == NULL;
}

struct connection_id connections_find(int fd, bool *out_plain)
{
    lock();
    const struct connection *connection = nk_map_get(&port.by_fd, fd_key(&fd));
    struct connection_id id = connection != NULL ? connection->id : (struct connection_id){0};
    *out_plain = connection != NULL && port.options->tls == NULL;
    unlock();
    return id;
}

/* ---- Their bytes ---- */

/* gRPC sees the end of the connection and closes it.  Until then its reads fail. */
static void refuse(struct connection *connection, enum nk_audit_check check, const char *reason)
{
    connection->frames.refusal = reason;
    settle(connection);
    tell_audit(connection, check, reason);
    (void)shutdown(connection->id.fd, SHUT_RDWR);
}

/* The random must lie in the first record, or OpenSSL would find another one. */
static void take_hello(struct connection *connection, struct nk_bytes bytes)
{
    const uint8_t *hello = connection->hello;
    size_t taken = nk_min_size(bytes.size, sizeof connection->hello - connection->hello_size);
    memcpy(connection->hello + connection->hello_size, bytes.data, taken);
    connection->hello_size += taken;
    bool is_whole = connection->hello_size == sizeof connection->hello;
    if (hello[0] != 22 || (is_whole && (hello[5] != 1 || (size_t)(hello[3] << 8 | hello[4]) <
                                                             sizeof connection->hello))) {
        refuse(connection, NK_AUDIT_TLS, "the client does not speak TLS");
    } else if (is_whole && nk_map_get(&port.by_random, random_key(connection)) != NULL) {
        refuse(connection, NK_AUDIT_TLS, "its ClientHello is that of another connection");
    } else if (is_whole) {
        (void)nk_map_put(&port.by_random, random_key(connection), connection);
    }
}

bool connections_received_tls(struct connection_id id, struct nk_bytes bytes)
{
    lock();
    struct connection *connection = find(id);
    if (connection != NULL && connection->frames.refusal == NULL &&
        connection->hello_size < sizeof connection->hello) {
        take_hello(connection, bytes);
    }
    bool goes_on = connection != NULL && connection->frames.refusal == NULL;
    unlock();
    return goes_on;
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

static void end_costliest(const struct host *host)
{
    struct connection *costliest = NULL;
    for (struct nk_list *at = host->connections.next; at != &host->connections; at = at->next) {
        struct connection *connection = NK_CONTAINER_OF(at, struct connection, link);
        costliest = costliest == NULL || connection->cost_bytes > costliest->cost_bytes ? connection
                                                                                        : costliest;
    }
    refuse(costliest, NK_AUDIT_LIMIT, "the unfinished calls of its host take too much memory");
}

static void receive(struct connection *connection, uint8_t *data, size_t size)
{
    struct frames *frames = &connection->frames;
    uint64_t now_us = nk_mono_us(&port.options->clock);
    if (now_us >= connection->expires_us) {
        refuse(connection, NK_AUDIT_TLS, "the client certificate has expired");
        return;
    }
    uint64_t streams_before = frames->stream_count;
    frames->closing = port.closing;
    frames_received(frames, data, size, now_us);
    settle(connection);
    if (frames->refusal != NULL) {
        refuse(connection, NK_AUDIT_LIMIT, frames->refusal);
        return;
    }
    port.stream_count += frames->stream_count - streams_before;
    const struct host *host = connection->host;
    if (host->cost_bytes > COST_BYTES_MAX && !nk_endpoint_is_localhost(&connection->peer)) {
        sweep(connection);
        while (host->cost_bytes > COST_BYTES_MAX) {
            end_costliest(host);
        }
    }
}

bool connections_received(struct connection_id id, uint8_t *data, size_t size)
{
    lock();
    struct connection *connection = find(id);
    if (connection != NULL && connection->frames.refusal == NULL) {
        receive(connection, data, size);
    }
    bool goes_on = connection != NULL && connection->frames.refusal == NULL;
    unlock();
    return goes_on;
}

void connections_sent(struct connection_id id, struct nk_bytes bytes, bool drained)
{
    lock();
    struct connection *connection = find(id);
    if (connection != NULL) {
        frames_sent(&connection->frames, bytes);
        if (drained) {
            frames_drained(&connection->frames);
        }
        settle(connection);
    }
    unlock();
}

void connections_expire(struct connection_id id, int64_t left_ms)
{
    lock();
    struct connection *connection = find(id);
    if (connection != NULL) {
        connection->expires_us =
            left_ms > 0 ? nk_mono_us(&port.options->clock) + (uint64_t)left_ms * NK_US_PER_MS : 0;
    }
    unlock();
}

void connections_tell_tls_failure(struct connection_id id, const char *reason)
{
    lock();
    if (port.options != NULL) {
        tell_audit(find(id), NK_AUDIT_TLS, reason);
    }
    unlock();
}
