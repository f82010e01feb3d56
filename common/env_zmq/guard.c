/* ZeroMQ accepts any number of connections, and buffers up to NK_FRAME_BYTES_MAX for each
 * connection before authenticating it. The socket monitor reports the file descriptor on accept and
 * on disconnect, but not on a successful handshake. A connection is therefore treated as
 * unauthenticated until its first frame arrives. */

#include "guard.h"

#include <errno.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

#define PENDING_MAX ((size_t)32)

/* The parts of a ZAP request. */
enum { VERSION, REQUEST_ID, DOMAIN, ADDRESS, IDENTITY, MECHANISM, CLIENT_KEY, PART_COUNT };

struct handshake {
    int fd;
    struct nk_endpoint address;
};

struct guard {
    struct channel *router;
    struct nk_audit *audit;
    void *zap;

    /* The unauthenticated connections, oldest first. */
    struct handshake pending[PENDING_MAX + 1];
    size_t count;

    /* The number of pending connections that have passed ZAP authentication. */
    size_t admitted;
};

struct guard *guard_open(void *context, struct channel *router, struct nk_audit *audit)
{
    struct guard *guard = nk_alloc_zero(1, sizeof *guard);
    guard->router = router;
    guard->audit = audit;
    guard->zap = zmq_socket(context, ZMQ_REP);
    if (guard->zap != NULL) {
        zsock_set_linger(guard->zap, 0);
        zsock_set_rcvtimeo(guard->zap, 0);
        zsock_set_sndtimeo(guard->zap, 0);
    }
    if (guard->zap == NULL || zmq_bind(guard->zap, "inproc://zeromq.zap.01") != 0 ||
        !channel_open_monitor(context, router, ZMQ_EVENT_ACCEPTED | ZMQ_EVENT_DISCONNECTED)) {
        guard_close(&guard);
        return NULL;
    }
    guard_serve(guard);
    return guard;
}

void guard_close(struct guard **guard)
{
    if (*guard != NULL && (*guard)->zap != NULL) {
        (void)zmq_close((*guard)->zap);
    }
    nk_free(*guard);
    *guard = NULL;
}

int guard_fd(const struct guard *guard)
{
    return zsock_fd(guard->zap);
}

/* ---- Unauthenticated connections ---- */

/* Returns the peer's address. The port is 0 for a Unix socket or a disconnected peer. */
static struct nk_endpoint peer_of(int fd)
{
    struct sockaddr_storage peer = {0};
    socklen_t size = sizeof peer;
    (void)getpeername(fd, (struct sockaddr *)&peer, &size);
    return nk_endpoint_of(&peer);
}

static bool is_ipc(int fd)
{
    struct sockaddr_storage own = {0};
    socklen_t size = sizeof own;
    return getsockname(fd, (struct sockaddr *)&own, &size) == 0 && own.ss_family == AF_UNIX;
}

/* Returns the index of the pending connection on `fd`, or guard->count if there is none. */
static size_t find_pending(const struct guard *guard, int fd)
{
    size_t at = 0;
    while (at < guard->count && guard->pending[at].fd != fd) {
        at++;
    }
    return at;
}

static void remove_pending(struct guard *guard, size_t at)
{
    guard->count--;
    memmove(&guard->pending[at], &guard->pending[at + 1],
            (guard->count - at) * sizeof *guard->pending);
    guard->admitted = nk_min_size(guard->admitted, guard->count);
}

static void reject_pending(struct guard *guard, size_t at, const char *reason)
{
    nk_audit(guard->audit, &(struct nk_audit_event){.check = NK_AUDIT_BUS,
                                                    .address = guard->pending[at].address,
                                                    .action = "bus connection",
                                                    .reason = reason});
    remove_pending(guard, at);
}

/* Closes the oldest pending connection from the host with the most pending connections. */
static void evict_pending(struct guard *guard)
{
    size_t chosen = 0;
    size_t max_count = 0;
    for (size_t i = 0; i < guard->count; i++) {
        size_t count = 0;
        for (size_t k = i; k < guard->count; k++) {
            count += nk_endpoint_same_host(&guard->pending[i].address, &guard->pending[k].address);
        }
        chosen = count > max_count ? i : chosen;
        max_count = nk_max_size(max_count, count);
    }
    const struct handshake *handshake = &guard->pending[chosen];

    /* Verify the peer address, because the descriptor may have been reused. */
    struct nk_endpoint now = peer_of(handshake->fd);
    if (now.port != 0 && nk_endpoint_equal(&now, &handshake->address)) {
        (void)shutdown(handshake->fd, SHUT_RDWR);
    }
    reject_pending(guard, chosen, "too many handshakes are in progress");
}

static void process_monitor_events(struct guard *guard)
{
    uint16_t event;
    uint32_t fd;
    while (channel_event(guard->router, &event, &fd)) {
        size_t at = find_pending(guard, (int)fd);
        if (at < guard->count && guard->admitted > 0) {
            guard->admitted--;
            remove_pending(guard, at);
        } else if (at < guard->count) {
            reject_pending(guard, at,
                           "the handshake did not complete; the peer has a different "
                           "cluster.secret_file, or it closed the connection");
        }
        if (event == ZMQ_EVENT_ACCEPTED && !is_ipc((int)fd)) {
            guard->pending[guard->count++] = (struct handshake){(int)fd, peer_of((int)fd)};
        }
        if (guard->count > PENDING_MAX) {
            evict_pending(guard);
        }
    }
}

void guard_frame_received(struct guard *guard, const zmq_msg_t *frame)
{
    size_t at = guard->count > 0 ? find_pending(guard, zmq_msg_get(frame, ZMQ_SRCFD)) : 0;
    if (at < guard->count) {
        guard->admitted -= guard->admitted > 0;
        remove_pending(guard, at);
    }
}

/* ---- ZAP ---- */

static bool is_cluster_key(const struct channel_keys *keys, zframe_t *key)
{
    struct nk_bytes bytes = nk_bytes_of(zframe_data(key), zframe_size(key));
    for (size_t i = 0; i < keys->count; i++) {
        if (nk_bytes_equal(bytes, nk_bytes_of(keys->pairs[i].public_key, NK_SECRET_BYTES))) {
            return true;
        }
    }
    return false;
}

/* Replies to a ZAP request. A rejection uses status 300, because a client never reconnects after
 * status 400. */
static void send_zap_reply(struct guard *guard, zmsg_t *request)
{
    zframe_t *parts[PART_COUNT];
    for (size_t i = 0; i < PART_COUNT; i++) {
        parts[i] = i == 0 ? zmsg_first(request) : zmsg_next(request);
    }
    bool authorized = zmsg_size(request) == PART_COUNT && zframe_streq(parts[MECHANISM], "CURVE") &&
                      is_cluster_key(guard->router->keys, parts[CLIENT_KEY]);

    /* Process the monitor events first, because they include the accept of this connection. */
    process_monitor_events(guard);
    guard->admitted += authorized && guard->admitted < guard->count;

    /* The three empty parts are the status text, the user ID and the metadata. */
    while (zsock_send(guard->zap, "ffszzz", parts[VERSION], parts[REQUEST_ID],
                      authorized ? "200" : "300") != 0 &&
           errno == EINTR) {
    }
}

void guard_serve(struct guard *guard)
{
    zmsg_t *request;
    while ((request = channel_receive_control(guard->zap)) != NULL) {
        send_zap_reply(guard, request);
        zmsg_destroy(&request);
    }
    process_monitor_events(guard);
}
