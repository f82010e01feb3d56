/* ZeroMQ accepts any number of connections, and buffers up to CHANNEL_CURVE_PART_BYTES_MAX for each
 * connection before authenticating it. The socket monitor reports the file descriptor on accept and
 * on disconnect, but not on a successful handshake, and a ZAP request does not identify its
 * connection. A connection is therefore pending until its first frame arrives, and only the number
 * of pending connections that have been authenticated is known. */

#include "authenticator.h"

#include <errno.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

/* The limit on unauthenticated connections grows with the number of outgoing links, because every
 * other node opens several connections at once when this process starts. */
#define PENDING_MIN      ((size_t)32)
#define PENDING_PER_LINK ((size_t)2)

/* The parts of a ZAP request. */
enum { VERSION, REQUEST_ID, DOMAIN, ADDRESS, IDENTITY, MECHANISM, CLIENT_KEY, PART_COUNT };

struct handshake {
    int fd;
    struct nk_endpoint address;

    /* The number of other pending connections from the same host. */
    size_t sibling_count;

    /* Whether some connection has been authenticated since this one was accepted. Otherwise, this
     * connection is known to be unauthenticated. */
    bool may_be_admitted;
};

struct authenticator {
    struct channel *router;
    struct nk_audit *audit;
    void *zap;

    /* The pending connections, oldest first. */
    struct handshake *pending;
    size_t count;
    size_t capacity;
    size_t link_count;

    /* The number of pending connections that have passed ZAP authentication. */
    size_t admitted;
};

struct authenticator *authenticator_open(void *context, struct channel *router,
                                         struct nk_audit *audit)
{
    struct authenticator *authenticator = nk_alloc_zero(1, sizeof *authenticator);
    authenticator->router = router;
    authenticator->audit = audit;
    authenticator->zap = zmq_socket(context, ZMQ_REP);
    if (authenticator->zap != NULL) {
        zsock_set_linger(authenticator->zap, 0);
        zsock_set_rcvtimeo(authenticator->zap, 0);
        zsock_set_sndtimeo(authenticator->zap, 0);
    }
    if (authenticator->zap == NULL || zmq_bind(authenticator->zap, "inproc://zeromq.zap.01") != 0 ||
        !channel_open_monitor(context, router, ZMQ_EVENT_ACCEPTED | ZMQ_EVENT_DISCONNECTED)) {
        authenticator_close(&authenticator);
        return NULL;
    }
    authenticator_serve(authenticator);
    return authenticator;
}

void authenticator_close(struct authenticator **authenticator)
{
    if (*authenticator != NULL && (*authenticator)->zap != NULL) {
        (void)zmq_close((*authenticator)->zap);
    }
    if (*authenticator != NULL) {
        nk_free((*authenticator)->pending);
    }
    nk_free(*authenticator);
    *authenticator = NULL;
}

void authenticator_set_link_count(struct authenticator *authenticator, size_t link_count)
{
    authenticator->link_count = link_count;
}

int authenticator_fd(const struct authenticator *authenticator)
{
    return zsock_fd(authenticator->zap);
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

/* Returns the index of the pending connection on `fd`, or authenticator->count if there is none. */
static size_t find_pending(const struct authenticator *authenticator, int fd)
{
    size_t at = 0;
    while (at < authenticator->count && authenticator->pending[at].fd != fd) {
        at++;
    }
    return at;
}

static void add_pending(struct authenticator *authenticator, int fd, bool may_be_admitted)
{
    struct handshake added = {.fd = fd, .address = peer_of(fd), .may_be_admitted = may_be_admitted};
    for (size_t i = 0; i < authenticator->count; i++) {
        if (nk_endpoint_same_host(&authenticator->pending[i].address, &added.address)) {
            authenticator->pending[i].sibling_count++;
            added.sibling_count++;
        }
    }
    authenticator->pending = nk_grow(authenticator->pending, authenticator->count,
                                     &authenticator->capacity, sizeof *authenticator->pending);
    authenticator->pending[authenticator->count++] = added;
}

static void remove_pending(struct authenticator *authenticator, size_t at)
{
    for (size_t i = 0; i < authenticator->count; i++) {
        authenticator->pending[i].sibling_count -=
            i != at && nk_endpoint_same_host(&authenticator->pending[i].address,
                                             &authenticator->pending[at].address);
    }
    authenticator->count--;
    memmove(&authenticator->pending[at], &authenticator->pending[at + 1],
            (authenticator->count - at) * sizeof *authenticator->pending);
}

static void reject_pending(struct authenticator *authenticator, size_t at, const char *reason)
{
    nk_audit(authenticator->audit,
             &(struct nk_audit_event){.check = NK_AUDIT_BUS,
                                      .address = authenticator->pending[at].address,
                                      .action = "bus connection",
                                      .reason = reason});
    remove_pending(authenticator, at);
}

/* Closes the oldest pending connection from the host with the most pending connections. */
static void evict_pending(struct authenticator *authenticator)
{
    size_t chosen = 0;
    for (size_t i = 1; i < authenticator->count; i++) {
        if (authenticator->pending[i].sibling_count >
            authenticator->pending[chosen].sibling_count) {
            chosen = i;
        }
    }
    const struct handshake *handshake = &authenticator->pending[chosen];

    /* Verify the peer address, because the descriptor may have been reused. */
    struct nk_endpoint now = peer_of(handshake->fd);
    if (now.port != 0 && nk_endpoint_equal(&now, &handshake->address)) {
        (void)shutdown(handshake->fd, SHUT_RDWR);
    }
    reject_pending(authenticator, chosen, "too many handshakes are in progress");
}

/* `has_admitted` is true if a connection has been authenticated since the last call. That can be a
 * connection whose events have not been processed yet. */
static void process_monitor_events(struct authenticator *authenticator, bool has_admitted)
{
    for (size_t i = 0; has_admitted && i < authenticator->count; i++) {
        authenticator->pending[i].may_be_admitted = true;
    }
    uint16_t event;
    uint32_t fd;
    while (channel_event(authenticator->router, &event, &fd)) {
        size_t at = find_pending(authenticator, (int)fd);
        if (at < authenticator->count && authenticator->pending[at].may_be_admitted &&
            authenticator->admitted > 0) {
            authenticator->admitted--;
            remove_pending(authenticator, at);
        } else if (at < authenticator->count) {
            reject_pending(authenticator, at,
                           "the handshake did not complete; the peer has a different "
                           "cluster.secret_file, or it closed the connection");
        }
        if (event == ZMQ_EVENT_ACCEPTED && !is_ipc((int)fd)) {
            add_pending(authenticator, (int)fd, has_admitted);
        }
        size_t limit = PENDING_MIN + PENDING_PER_LINK * authenticator->link_count;
        if (authenticator->count > authenticator->admitted + limit) {
            evict_pending(authenticator);
        }
    }
    authenticator->admitted = nk_min_size(authenticator->admitted, authenticator->count);
}

void authenticator_frame_received(struct authenticator *authenticator, const zmq_msg_t *frame)
{
    size_t at =
        authenticator->count > 0 ? find_pending(authenticator, zmq_msg_get(frame, ZMQ_SRCFD)) : 0;
    if (at < authenticator->count) {
        authenticator->admitted -= authenticator->admitted > 0;
        remove_pending(authenticator, at);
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
static void send_zap_reply(struct authenticator *authenticator, zmsg_t *request)
{
    zframe_t *parts[PART_COUNT];
    for (size_t i = 0; i < PART_COUNT; i++) {
        parts[i] = i == 0 ? zmsg_first(request) : zmsg_next(request);
    }
    bool authorized = zmsg_size(request) == PART_COUNT && zframe_streq(parts[MECHANISM], "CURVE") &&
                      is_cluster_key(authenticator->router->keys, parts[CLIENT_KEY]);
    authenticator->admitted += authorized;

    /* The three empty parts are the status text, the user ID and the metadata. */
    while (zsock_send(authenticator->zap, "ffszzz", parts[VERSION], parts[REQUEST_ID],
                      authorized ? "200" : "300") != 0 &&
           errno == EINTR) {
    }
}

void authenticator_serve(struct authenticator *authenticator)
{
    /* Serve the requests before enforcing the limit. Every node that has connected while this
     * process was starting is waiting for a ZAP reply, and must not count as unauthenticated. */
    size_t admitted_before = authenticator->admitted;
    zmsg_t *request;
    while ((request = channel_receive_control(authenticator->zap)) != NULL) {
        send_zap_reply(authenticator, request);
        zmsg_destroy(&request);
    }
    process_monitor_events(authenticator, authenticator->admitted > admitted_before);
}
