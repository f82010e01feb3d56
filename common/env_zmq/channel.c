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
#include <zmq.h>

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

#define HANDSHAKE_FAILED                                                                           \
    (ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL | ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL |                  \
     ZMQ_EVENT_HANDSHAKE_FAILED_AUTH)
#define LINK_EVENTS (ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_DISCONNECTED | HANDSHAKE_FAILED)

#define IPC_PREFIX  "ipc://"

static void remember_file(struct channel *channel, const char *address);
static bool find_file(const char *address, struct stat *out_file);
static void set_options(const struct channel *channel, const char *address);
static void set_option(void *socket, int option, int value);
static bool is_bound(const struct channel *channel);
static int descriptor_of(void *socket);
static void set_keys(const struct channel *channel, const char *address);
static enum nk_err translate_error(const char *address, int error, struct nk_text *reason);

enum nk_err channel_open(void *context, enum channel_kind kind, const char *address,
                         const struct channel_keys *keys, struct channel **out_channel,
                         struct nk_text *reason)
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
    set_options(channel, address);
    set_keys(channel, address);
    int failed = 0;
    if (kind == CHANNEL_REQUEST_LINK) {
        channel->address = nk_strdup(address);
        failed = !channel_open_monitor(context, channel, LINK_EVENTS);
    }
    if (failed == 0) {
        failed = is_bound(channel) ? zmq_bind(channel->socket, address)
                                   : zmq_connect(channel->socket, address);
    }
    if (failed != 0) {
        enum nk_err err = translate_error(address, errno, reason);
        channel_close(&channel);
        return err;
    }
    channel->fd = descriptor_of(channel->socket);
    if (is_bound(channel)) {
        remember_file(channel, address);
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
    nk_free(*channel);
    *channel = NULL;
}

/* This does not call zmq_unbind, because that would close existing connections. The old listener
 * keeps the inode of its deleted file allocated, so the inode number cannot be reused. */
enum nk_err channel_keep_bound(struct channel *channel, const char *address, bool *out_again,
                               struct nk_text *reason)
{
    struct stat file;
    *out_again = false;
    if (strncmp(address, IPC_PREFIX, strlen(IPC_PREFIX)) != 0 ||
        (find_file(address, &file) && file.st_dev == channel->file_device &&
         file.st_ino == channel->file_number)) {
        return NK_OK;
    }
    set_keys(channel, address);
    if (zmq_bind(channel->socket, address) != 0) {
        return translate_error(address, errno, reason);
    }
    remember_file(channel, address);
    *out_again = true;
    return NK_OK;
}

enum nk_err channel_add_binding(struct channel *channel, const char *address, uint16_t *out_port,
                                struct nk_text *reason)
{
    char endpoint[NK_ADDRESS_BYTES_MAX + 1];
    size_t size = sizeof endpoint;

    /* With IPv6 enabled, "*" covers both IPv4 and IPv6. */
    set_option(channel->socket, ZMQ_IPV6, 1);
    set_keys(channel, address);
    if (zmq_bind(channel->socket, address) != 0) {
        return translate_error(address, errno, reason);
    }
    int failed = zmq_getsockopt(channel->socket, ZMQ_LAST_ENDPOINT, endpoint, &size);
    NK_ASSERT(failed == 0);
    uint64_t port = 0;
    const char *colon = strrchr(endpoint, ':');
    bool parsed = colon != NULL && nk_text_parse_u64(nk_bytes_of_string(colon + 1), &port);
    NK_ASSERT(parsed);
    *out_port = (uint16_t)port;
    return NK_OK;
}

/* An event has two parts. The first holds a 16-bit event number and a 32-bit value, and the second
 * holds the address. */
bool channel_event(struct channel *channel, uint16_t *out_event, uint32_t *out_value)
{
    uint8_t part[6];
    for (;;) {
        int size = zmq_recv(channel->monitor, part, sizeof part, ZMQ_DONTWAIT);
        if (size < 0 && errno == EINTR) {
            continue;
        }
        if (size < 0) {
            return false;
        }
        int more = 0;
        size_t more_size = sizeof more;
        int failed = zmq_getsockopt(channel->monitor, ZMQ_RCVMORE, &more, &more_size);
        NK_ASSERT(failed == 0);
        if (more != 0) {
            /* Both fields are in host byte order. */
            memcpy(out_event, part, sizeof *out_event);
            memcpy(out_value, part + sizeof *out_event, sizeof *out_value);
            return true;
        }
    }
}

/* Keys are tried in rotation, because the server uses the first line of its secret, which may be
 * any line of the local secret. */
void channel_retry(struct channel *channel)
{
    channel->failed = false;
    channel->key = (channel->key + 1) % nk_max_size(channel->keys->count, 1);
    (void)zmq_disconnect(channel->socket, channel->address);
    set_keys(channel, channel->address);

    /* The result is ignored, because ZeroMQ has already accepted this address once. */
    (void)zmq_connect(channel->socket, channel->address);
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
    char endpoint[NK_ADDRESS_BYTES_MAX + 1];
    size_t size = sizeof endpoint;
    if (zmq_getsockopt(channel->socket, ZMQ_LAST_ENDPOINT, endpoint, &size) != 0) {
        return NK_TOO_LARGE;
    }
    const char *address = endpoint;
    char replaced[2 * NK_ADDRESS_BYTES_MAX + 32];
    if (host != NULL && strncmp(endpoint, IPC_PREFIX, strlen(IPC_PREFIX)) != 0) {
        const char *port = strrchr(endpoint, ':');
        NK_ASSERT(port != NULL);
        bool ipv6 = strchr(host, ':') != NULL && host[0] != '[';
        if (strlen(host) > NK_ADDRESS_BYTES_MAX) {
            return NK_TOO_LARGE;
        }
        (void)snprintf(replaced, sizeof replaced, ipv6 ? "tcp://[%s]%s" : "tcp://%s%s", host, port);
        address = replaced;
    }
    if (strlen(address) > NK_ADDRESS_BYTES_MAX) {
        return NK_TOO_LARGE;
    }
    memcpy(out_address, address, strlen(address) + 1);
    return NK_OK;
}

static void remember_file(struct channel *channel, const char *address)
{
    struct stat file;
    if (find_file(address, &file)) {
        channel->file_device = file.st_dev;
        channel->file_number = file.st_ino;
    }
}

/* Calls stat() on the socket file. Returns false if the address is not ipc:// or the call fails. */
static bool find_file(const char *address, struct stat *out_file)
{
    return strncmp(address, IPC_PREFIX, strlen(IPC_PREFIX)) == 0 &&
           stat(address + strlen(IPC_PREFIX), out_file) == 0;
}

static void set_options(const struct channel *channel, const char *address)
{
    void *socket = channel->socket;
    int64_t frame_bytes_max = (int64_t)NK_FRAME_BYTES_MAX;
    int failed = zmq_setsockopt(socket, ZMQ_MAXMSGSIZE, &frame_bytes_max, sizeof frame_bytes_max);
    NK_ASSERT(failed == 0);
    set_option(socket, ZMQ_SNDHWM, (int)NK_PEER_QUEUE_FRAMES_MAX);
    set_option(socket, ZMQ_RCVHWM, (int)NK_PEER_QUEUE_FRAMES_MAX);
    set_option(socket, ZMQ_HANDSHAKE_IVL, HANDSHAKE_MS);
    set_option(socket, ZMQ_IPV6, strchr(address, '[') != NULL);
    set_option(socket, ZMQ_TCP_KEEPALIVE, 1);
    set_option(socket, ZMQ_TCP_KEEPALIVE_IDLE, KEEPALIVE_IDLE_S);
    set_option(socket, ZMQ_TCP_KEEPALIVE_INTVL, KEEPALIVE_INTERVAL_S);
    set_option(socket, ZMQ_TCP_KEEPALIVE_CNT, KEEPALIVE_COUNT);
    set_option(socket, ZMQ_TCP_MAXRT, UNACKNOWLEDGED_MS);
    if (is_bound(channel)) {
        set_option(socket, ZMQ_LINGER, LINGER_MS);
    } else {
        set_option(socket, ZMQ_LINGER, 0);
        set_option(socket, ZMQ_IMMEDIATE, 1);
        set_option(socket, ZMQ_CONNECT_TIMEOUT, CONNECT_MS);
        set_option(socket, ZMQ_RECONNECT_IVL, RECONNECT_MS);
        set_option(socket, ZMQ_RECONNECT_IVL_MAX, RECONNECT_MAX_MS);
    }
    if (channel->kind == CHANNEL_ROUTER) {
        set_option(socket, ZMQ_ROUTER_MANDATORY, 1);
    }
    if (channel->kind == CHANNEL_SUBSCRIBE_LINK) {
        failed = zmq_setsockopt(socket, ZMQ_SUBSCRIBE, "", 0);
        NK_ASSERT(failed == 0);
    }
}

static void set_key(void *socket, int option, const uint8_t key[NK_SECRET_BYTES])
{
    int failed = zmq_setsockopt(socket, option, key, NK_SECRET_BYTES);
    NK_ASSERT(failed == 0);
}

/* Sets the keys for the next bind or connect, which takes a snapshot of the socket's options. */
static void set_keys(const struct channel *channel, const char *address)
{
    const struct nk_key_pair *pair = &channel->keys->pairs[channel->key];
    if (channel->keys->count == 0 || strncmp(address, IPC_PREFIX, strlen(IPC_PREFIX)) == 0) {
        /* This selects the NULL security mechanism. */
        set_option(channel->socket, ZMQ_CURVE_SERVER, 0);
    } else if (is_bound(channel)) {
        set_option(channel->socket, ZMQ_CURVE_SERVER, 1);
        set_key(channel->socket, ZMQ_CURVE_SECRETKEY, pair->secret_key);
    } else {
        set_key(channel->socket, ZMQ_CURVE_SERVERKEY, pair->public_key);
        set_key(channel->socket, ZMQ_CURVE_PUBLICKEY, pair->public_key);
        set_key(channel->socket, ZMQ_CURVE_SECRETKEY, pair->secret_key);
    }
}

static void set_option(void *socket, int option, int value)
{
    int failed = zmq_setsockopt(socket, option, &value, sizeof value);
    NK_ASSERT(failed == 0);
}

static int descriptor_of(void *socket)
{
    int fd = -1;
    size_t size = sizeof fd;
    int failed = zmq_getsockopt(socket, ZMQ_FD, &fd, &size);
    NK_ASSERT(failed == 0);
    return fd;
}

/* Each monitor gets a unique address, because ZeroMQ releases addresses asynchronously. The initial
 * read is required, because ZeroMQ signals the descriptor only after a read has found the queue
 * empty. */
bool channel_open_monitor(void *context, struct channel *channel, int events)
{
    static _Atomic uint64_t number_last;
    char address[48];
    (void)snprintf(address, sizeof address, "inproc://monitor-%llu",
                   (unsigned long long)++number_last);
    if (zmq_socket_monitor(channel->socket, address, events) != 0) {
        return false;
    }
    channel->monitor = zmq_socket(context, ZMQ_PAIR);
    if (channel->monitor == NULL) {
        return false;
    }
    set_option(channel->monitor, ZMQ_LINGER, 0);
    set_option(channel->monitor, ZMQ_RCVHWM, 0);
    channel->monitor_fd = descriptor_of(channel->monitor);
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
    nk_text_add(reason, address);
    nk_text_add(reason, ": ");
    switch (error) {
    case EADDRINUSE:
        nk_text_add(reason, "another process has this address");
        return NK_CONFLICT;
    case ENODEV:
    case EADDRNOTAVAIL:
        nk_text_add(reason, "this machine has no such address or network interface");
        return NK_INVALID;
    case ENAMETOOLONG:
        nk_text_add(reason, "the path of a local socket has at most ");
        nk_text_add_u64(reason, sizeof((struct sockaddr_un *)NULL)->sun_path - 1);
        nk_text_add(reason, " bytes");
        return NK_INVALID;
    case EINVAL:
    case EPROTONOSUPPORT:
    case ENOCOMPATPROTO:
        nk_text_add(reason, "not an address; tcp://host:port or ipc://path is wanted");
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
