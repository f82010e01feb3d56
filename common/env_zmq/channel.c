/* Notes on the socket options:
 *
 *   - ZMTP heartbeats are disabled, because libzmq 4.3.4 aborts when a consumer with heartbeats
 *     falls behind. TCP keepalive and TCP_USER_TIMEOUT detect dead machines instead.
 *   - ROUTER_MANDATORY makes a send to a disconnected peer fail instead of dropping the frame.
 *   - IMMEDIATE prevents frames from being queued for a disconnected peer and delivered long
 *     after the sender has timed out.
 *   - CONNECT_TIMEOUT bounds TCP's exponential backoff, which would otherwise keep a link down
 *     for many seconds after an outage.
 *   - MAXMSGSIZE rejects an oversized frame before memory is allocated for it.
 *   - LINGER is always set, because the default can block context termination forever.
 *   - Monitor queues are unbounded, because ZeroMQ's I/O thread blocks when one is full. A link
 *     produces at most about 40 events per second. Monitoring is stopped before a socket closes. */

#include "channel.h"

#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/un.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"
#include "common/base/limits.h"

#define LINGER_MS            200
#define CONNECT_MS           1500
#define HANDSHAKE_MS         5000
#define RECONNECT_MS         50
#define RECONNECT_MAX_MS     250
#define KEEPALIVE_IDLE_S     10
#define KEEPALIVE_INTERVAL_S 5
#define KEEPALIVE_COUNT      3
#define UNACKNOWLEDGED_MS    15000

/* An upper bound on the bytes that CURVE adds to a part, which count toward ZMQ_MAXMSGSIZE. */
#define CURVE_OVERHEAD_BYTES 64

#define HANDSHAKE_FAILED                                                                           \
    (ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL | ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL |                  \
     ZMQ_EVENT_HANDSHAKE_FAILED_AUTH)
#define LINK_EVENTS (ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_DISCONNECTED | HANDSHAKE_FAILED)

#define IPC_PREFIX  "ipc://"

static bool is_ipc(const char *address);
static char *resolve_endpoint(const char *address, int directory_fd);
static void record_socket_file(struct channel *channel);
static bool stat_socket_file(const char *endpoint, struct stat *out_file);
static void set_options(const struct channel *channel, const char *address);
static bool is_bound(const struct channel *channel);
static bool uses_curve(const struct channel *channel, const char *address);
static void set_keys(const struct channel *channel, const char *address);
static enum nk_err translate_error(const char *address, int error, struct nk_text *reason);

enum nk_err channel_open(void *context, enum channel_kind kind, const char *address,
                         int directory_fd, const struct channel_keys *keys,
                         struct channel **out_channel, struct nk_text *reason)
{
    static const int types[] = {
        [CHANNEL_ROUTER] = ZMQ_ROUTER,
        [CHANNEL_PUBLISHER] = ZMQ_PUB,
        [CHANNEL_REQUEST_LINK] = ZMQ_DEALER,
        [CHANNEL_SUBSCRIBE_LINK] = ZMQ_SUB,
    };
    struct channel *channel = nk_alloc_zero(1, sizeof *channel);
    nk_list_init(&channel->hot);
    nk_list_init(&channel->closed_link);
    channel->kind = kind;
    channel->keys = keys;
    channel->socket = zmq_socket(context, types[kind]);
    if (channel->socket == NULL) {
        enum nk_err err = translate_error(address, errno, reason);
        nk_free(channel);
        return err;
    }
    channel->address = nk_strdup(address);
    channel->endpoint = resolve_endpoint(address, directory_fd);
    channel->part_bytes_max =
        uses_curve(channel, address) ? CHANNEL_CURVE_PART_BYTES_MAX : NK_FRAME_BYTES_MAX;
    set_options(channel, address);
    set_keys(channel, address);
    int failed = 0;
    if (kind == CHANNEL_REQUEST_LINK) {
        failed = !channel_open_monitor(context, channel, LINK_EVENTS);
    }
    if (failed == 0) {
        failed = is_bound(channel) ? zmq_bind(channel->socket, channel->endpoint)
                                   : zmq_connect(channel->socket, channel->endpoint);
    }
    if (failed != 0) {
        enum nk_err err = translate_error(address, errno, reason);
        channel_close(&channel);
        return err;
    }
    channel->fd = zsock_fd(channel->socket);
    if (is_bound(channel)) {
        record_socket_file(channel);
    }
    *out_channel = channel;
    return NK_OK;
}

void channel_close(struct channel **channel)
{
    if (channel == NULL || *channel == NULL) {
        return;
    }
    nk_list_remove(&(*channel)->hot);
    nk_list_remove(&(*channel)->closed_link);
    if ((*channel)->monitor != NULL) {
        int failed = zmq_socket_monitor((*channel)->socket, NULL, 0);
        NK_ASSERT(failed == 0);
        failed = zmq_close((*channel)->monitor);
        NK_ASSERT(failed == 0);
    }
    int failed = zmq_close((*channel)->socket);
    NK_ASSERT(failed == 0);
    nk_free((*channel)->address);
    nk_free((*channel)->endpoint);
    nk_free(*channel);
    *channel = NULL;
}

/* This does not call zmq_unbind, because that would close existing connections. The old listener
 * keeps the inode of its deleted file allocated, so the inode number cannot be reused. */
enum nk_err channel_rebind_if_deleted(struct channel *channel, bool *out_rebound,
                                      struct nk_text *reason)
{
    struct stat file;
    *out_rebound = false;
    if (!is_ipc(channel->address) ||
        (stat_socket_file(channel->endpoint, &file) && file.st_dev == channel->file_device &&
         file.st_ino == channel->file_inode)) {
        return NK_OK;
    }
    set_keys(channel, channel->address);
    if (zmq_bind(channel->socket, channel->endpoint) != 0) {
        return translate_error(channel->address, errno, reason);
    }
    record_socket_file(channel);
    *out_rebound = true;
    return NK_OK;
}

enum nk_err channel_add_binding(struct channel *channel, const char *address, uint16_t *out_port,
                                struct nk_text *reason)
{
    /* With IPv6 enabled, "*" covers both IPv4 and IPv6. */
    zsock_set_ipv6(channel->socket, 1);
    set_keys(channel, address);
    if (zmq_bind(channel->socket, address) != 0) {
        return translate_error(address, errno, reason);
    }
    char *endpoint = zsock_last_endpoint(channel->socket);
    uint64_t port = 0;
    const char *colon = strrchr(endpoint, ':');
    bool parsed = colon != NULL && nk_text_parse_u64(nk_bytes_of_string(colon + 1), &port);
    NK_ASSERT(parsed);
    zstr_free(&endpoint);
    *out_port = (uint16_t)port;
    return NK_OK;
}

zmsg_t *channel_receive_control(void *socket)
{
    zmsg_t *message;
    do {
        message = zmsg_recv(socket);
    } while (message == NULL && errno == EINTR);
    return message;
}

/* An event has two parts. The first holds a 16-bit event number and a 32-bit value in host byte
 * order, and the second holds the address. */
bool channel_event(struct channel *channel, uint16_t *out_event, uint32_t *out_value)
{
    zmsg_t *message = channel_receive_control(channel->monitor);
    if (message == NULL) {
        return false;
    }
    const uint8_t *data = zframe_data(zmsg_first(message));
    memcpy(out_event, data, sizeof *out_event);
    memcpy(out_value, data + sizeof *out_event, sizeof *out_value);
    zmsg_destroy(&message);
    return true;
}

/* The client tries its keys in round-robin order. The server uses the key from the first line of
 * its secret file, and that key may be on any line of the client's secret file. */
void channel_retry(struct channel *channel)
{
    channel->failed = false;
    channel->key = (channel->key + 1) % nk_max_size(channel->keys->count, 1);
    (void)zmq_disconnect(channel->socket, channel->endpoint);
    set_keys(channel, channel->address);

    /* The result is ignored, because ZeroMQ has already accepted this address once. */
    (void)zmq_connect(channel->socket, channel->endpoint);
}

void channel_read_monitor(struct channel *channel)
{
    uint16_t event;
    uint32_t value;
    bool had_failed = channel->failed;
    while (channel_event(channel, &event, &value)) {
        channel->connected = event == ZMQ_EVENT_HANDSHAKE_SUCCEEDED;
        channel->failed =
            !channel->connected && (channel->failed || (event & HANDSHAKE_FAILED) != 0);
    }
    if (channel->failed && !had_failed && channel->keys->count > 1 &&
        ++channel->failures % channel->keys->count != 0) {
        channel_retry(channel);
    }
}

enum nk_err channel_address(const struct channel *channel, const char *host, char *out_address)
{
    struct nk_text address;
    nk_text_init(&address, out_address, NK_ADDRESS_BYTES_MAX + 1);
    char *endpoint = zsock_last_endpoint(channel->socket);
    if (is_ipc(endpoint)) {
        nk_text_add(&address, channel->address);
    } else if (host == NULL) {
        nk_text_add(&address, endpoint);
    } else {
        const char *port = strrchr(endpoint, ':');
        NK_ASSERT(port != NULL);
        bool ipv6 = strchr(host, ':') != NULL && host[0] != '[';
        nk_text_printf(&address, ipv6 ? "tcp://[%s]%s" : "tcp://%s%s", host, port);
    }
    zstr_free(&endpoint);
    return address.truncated ? NK_TOO_LARGE : NK_OK;
}

static bool is_ipc(const char *address)
{
    return strncmp(address, IPC_PREFIX, strlen(IPC_PREFIX)) == 0;
}

/* Returns the endpoint that ZeroMQ must use for an address. The caller frees the result.
 *
 * A Unix socket path is limited to 107 bytes, and Linux has no variants of bind and connect that
 * take a directory descriptor. The descriptor's entry in /proc has the same effect. */
static char *resolve_endpoint(const char *address, int directory_fd)
{
    if (directory_fd == 0 || !is_ipc(address) || address[strlen(IPC_PREFIX)] == '/') {
        return nk_strdup(address);
    }
    char endpoint[NK_ADDRESS_BYTES_MAX + 32];
    (void)snprintf(endpoint, sizeof endpoint, IPC_PREFIX CHANNEL_FD_DIRECTORY "/%d/%s",
                   directory_fd, address + strlen(IPC_PREFIX));
    return nk_strdup(endpoint);
}

static void record_socket_file(struct channel *channel)
{
    struct stat file;
    if (stat_socket_file(channel->endpoint, &file)) {
        channel->file_device = file.st_dev;
        channel->file_inode = file.st_ino;
    }
}

/* Calls stat() on the socket file. Returns false if the address is not ipc:// or the call fails. */
static bool stat_socket_file(const char *endpoint, struct stat *out_file)
{
    return is_ipc(endpoint) && stat(endpoint + strlen(IPC_PREFIX), out_file) == 0;
}

static void set_options(const struct channel *channel, const char *address)
{
    void *socket = channel->socket;
    zsock_set_sndhwm(socket, (int)NK_PEER_QUEUE_FRAMES_MAX);
    zsock_set_rcvhwm(socket, (int)NK_PEER_QUEUE_FRAMES_MAX);
    zsock_set_handshake_ivl(socket, HANDSHAKE_MS);
    zsock_set_ipv6(socket, strchr(address, '[') != NULL);
    zsock_set_tcp_keepalive(socket, 1);
    zsock_set_tcp_keepalive_idle(socket, KEEPALIVE_IDLE_S);
    zsock_set_tcp_keepalive_intvl(socket, KEEPALIVE_INTERVAL_S);
    zsock_set_tcp_keepalive_cnt(socket, KEEPALIVE_COUNT);
    zsock_set_tcp_maxrt(socket, UNACKNOWLEDGED_MS);
    if (is_bound(channel)) {
        zsock_set_linger(socket, LINGER_MS);
    } else {
        zsock_set_linger(socket, 0);
        zsock_set_immediate(socket, 1);
        zsock_set_connect_timeout(socket, CONNECT_MS);
        zsock_set_reconnect_ivl(socket, RECONNECT_MS);
        zsock_set_reconnect_ivl_max(socket, RECONNECT_MAX_MS);
    }
    if (channel->kind == CHANNEL_ROUTER) {
        zsock_set_router_mandatory(socket, 1);
    }
    if (channel->kind == CHANNEL_SUBSCRIBE_LINK) {
        zsock_set_subscribe(socket, "");
    }
}

static bool uses_curve(const struct channel *channel, const char *address)
{
    return channel->keys->count > 0 && !is_ipc(address);
}

/* Sets the keys and the size limit for the next bind or connect, which takes a snapshot of the
 * socket's options. */
static void set_keys(const struct channel *channel, const char *address)
{
    const struct nk_key_pair *pair = &channel->keys->pairs[channel->key];
    size_t part_bytes_max = is_bound(channel) && uses_curve(channel, address)
                                ? CHANNEL_CURVE_PART_BYTES_MAX
                                : NK_FRAME_BYTES_MAX;
    zsock_set_maxmsgsize(channel->socket, (int)part_bytes_max + CURVE_OVERHEAD_BYTES);
    if (!uses_curve(channel, address)) {
        /* This selects the NULL security mechanism. */
        zsock_set_curve_server(channel->socket, 0);
    } else if (is_bound(channel)) {
        zsock_set_curve_server(channel->socket, 1);
        zsock_set_curve_secretkey_bin(channel->socket, pair->secret_key);
    } else {
        zsock_set_curve_serverkey_bin(channel->socket, pair->public_key);
        zsock_set_curve_publickey_bin(channel->socket, pair->public_key);
        zsock_set_curve_secretkey_bin(channel->socket, pair->secret_key);
    }
}

/* Each monitor gets a unique address, because ZeroMQ releases addresses asynchronously. The initial
 * read is required, because ZeroMQ signals the descriptor only after a read has found the queue
 * empty. */
bool channel_open_monitor(void *context, struct channel *channel, int events)
{
    static _Atomic uint64_t last_monitor_id;
    char address[48];
    (void)snprintf(address, sizeof address, "inproc://monitor-%llu",
                   (unsigned long long)++last_monitor_id);
    if (zmq_socket_monitor(channel->socket, address, events) != 0) {
        return false;
    }
    channel->monitor = zmq_socket(context, ZMQ_PAIR);
    if (channel->monitor == NULL) {
        return false;
    }
    zsock_set_linger(channel->monitor, 0);
    zsock_set_rcvhwm(channel->monitor, 0);
    zsock_set_rcvtimeo(channel->monitor, 0);
    channel->monitor_fd = zsock_fd(channel->monitor);
    if (zmq_connect(channel->monitor, address) != 0) {
        return false;
    }
    channel_read_monitor(channel);
    return true;
}

static bool is_bound(const struct channel *channel)
{
    return channel->kind == CHANNEL_ROUTER || channel->kind == CHANNEL_PUBLISHER;
}

static enum nk_err translate_error(const char *address, int error, struct nk_text *reason)
{
    nk_text_printf(reason, "%s: ", address);
    switch (error) {
    case EADDRINUSE:
        nk_text_add(reason, "address already in use");
        return NK_CONFLICT;
    case ENODEV:
    case EADDRNOTAVAIL:
        nk_text_add(reason, "no such local address or network interface");
        return NK_INVALID;
    case ENAMETOOLONG:
        nk_text_printf(reason, "the Unix socket path exceeds %zu bytes",
                       sizeof((struct sockaddr_un *)NULL)->sun_path - 1);
        return NK_INVALID;
    case EINVAL:
    case EPROTONOSUPPORT:
    case ENOCOMPATPROTO:
        nk_text_add(reason, "invalid address; expected tcp://host:port or ipc://path");
        return NK_INVALID;
    case EMFILE:
    case ENFILE:
        nk_text_add(reason, "too many sockets or open files");
        return NK_BUSY;
    default:
        nk_text_add(reason, zmq_strerror(error));
        return NK_IO;
    }
}
