/* ZeroMQ accepts any number of connections, and reads NK_FRAME_BYTES_MAX of each before it looks at
 * them.  Its events name the descriptor when a connection begins and ends, but not when a handshake
 * succeeds.  So a connection counts as a stranger's until its first frame. */

#include "guard.h"

#include <errno.h>
#include <sys/socket.h>

#include "common/base/alloc.h"
#include "common/base/assert.h"

#define STRANGERS_MAX ((size_t)32)

/* The parts of a ZAP request. */
enum { VERSION, REQUEST_ID, DOMAIN, ADDRESS, IDENTITY, MECHANISM, CLIENT_KEY, PART_COUNT };

struct stranger {
    int fd;
    struct nk_endpoint address;
};

struct guard {
    struct channel *router;
    struct nk_audit *audit;
    void *zap;
    struct stranger strangers[STRANGERS_MAX + 1]; /* the oldest first */
    size_t count;
    size_t admitted; /* so many of them have shown the secret */
};

struct guard *guard_open(void *context, struct channel *router, struct nk_audit *audit)
{
    static const int linger_ms = 0;
    struct guard *guard = nk_alloc_zero(1, sizeof *guard);
    guard->router = router;
    guard->audit = audit;
    guard->zap = zmq_socket(context, ZMQ_REP);
    if (guard->zap == NULL ||
        zmq_setsockopt(guard->zap, ZMQ_LINGER, &linger_ms, sizeof linger_ms) != 0 ||
        zmq_bind(guard->zap, "inproc://zeromq.zap.01") != 0 ||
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
    int fd = -1;
    size_t size = sizeof fd;
    int failed = zmq_getsockopt(guard->zap, ZMQ_FD, &fd, &size);
    NK_ASSERT(failed == 0);
    return fd;
}

/* ---- Strangers ---- */

/* Port 0: it is ipc, or the other side has gone. */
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

/* guard->count: there is none. */
static size_t find(const struct guard *guard, int fd)
{
    size_t at = 0;
    while (at < guard->count && guard->strangers[at].fd != fd) {
        at++;
    }
    return at;
}

static void forget(struct guard *guard, size_t at)
{
    guard->count--;
    memmove(&guard->strangers[at], &guard->strangers[at + 1],
            (guard->count - at) * sizeof *guard->strangers);
    guard->admitted = nk_min_size(guard->admitted, guard->count);
}

static void refuse(struct guard *guard, size_t at, const char *reason)
{
    nk_audit(guard->audit, &(struct nk_audit_event){.check = NK_AUDIT_BUS,
                                                    .address = guard->strangers[at].address,
                                                    .action = "connection to the bus",
                                                    .reason = reason});
    forget(guard, at);
}

/* Ends the oldest one of the host that has most. */
static void make_room(struct guard *guard)
{
    size_t chosen = 0;
    size_t most = 0;
    for (size_t i = 0; i < guard->count; i++) {
        size_t count = 0;
        for (size_t k = i; k < guard->count; k++) {
            count +=
                nk_endpoint_same_host(&guard->strangers[i].address, &guard->strangers[k].address);
        }
        chosen = count > most ? i : chosen;
        most = nk_max_size(most, count);
    }
    const struct stranger *stranger = &guard->strangers[chosen];
    struct nk_endpoint now = peer_of(stranger->fd); /* the number may be another socket's by now */
    if (now.port != 0 && nk_endpoint_equal(&now, &stranger->address)) {
        (void)shutdown(stranger->fd, SHUT_RDWR);
    }
    refuse(guard, chosen, "too many handshakes are under way");
}

static void take_events(struct guard *guard)
{
    uint16_t event;
    uint32_t fd;
    while (channel_event(guard->router, &event, &fd)) {
        size_t at = find(guard, (int)fd);
        if (at < guard->count && guard->admitted > 0) {
            guard->admitted--;
            forget(guard, at);
        } else if (at < guard->count) {
            refuse(guard, at,
                   "the handshake did not complete; the peer has a different "
                   "cluster.secret_file, or it closed the connection");
        }
        if (event == ZMQ_EVENT_ACCEPTED && !is_ipc((int)fd)) {
            guard->strangers[guard->count++] = (struct stranger){(int)fd, peer_of((int)fd)};
        }
        if (guard->count > STRANGERS_MAX) {
            make_room(guard);
        }
    }
}

void guard_heard(struct guard *guard, const zmq_msg_t *frame)
{
    size_t at = guard->count > 0 ? find(guard, zmq_msg_get(frame, ZMQ_SRCFD)) : 0;
    if (at < guard->count) {
        guard->admitted -= guard->admitted > 0;
        forget(guard, at);
    }
}

/* ---- ZAP ---- */

static struct nk_bytes bytes_of(zmq_msg_t *part)
{
    return nk_bytes_of(zmq_msg_data(part), zmq_msg_size(part));
}

static bool is_ours(const struct channel_keys *keys, zmq_msg_t parts[PART_COUNT])
{
    bool known = false;
    for (size_t i = 0; i < keys->count; i++) {
        known = known || nk_bytes_equal(bytes_of(&parts[CLIENT_KEY]),
                                        nk_bytes_of(keys->pairs[i].public_key, NK_SECRET_BYTES));
    }
    return known && nk_bytes_equal(bytes_of(&parts[MECHANISM]), nk_bytes_of_string("CURVE"));
}

/* 300, not 400: after 400 a client never connects again. */
static void answer(struct guard *guard, zmq_msg_t parts[PART_COUNT])
{
    bool admits = is_ours(guard->router->keys, parts);
    const struct nk_bytes none = nk_bytes_of_string("");
    const struct nk_bytes reply[] = {bytes_of(&parts[VERSION]),
                                     bytes_of(&parts[REQUEST_ID]),
                                     nk_bytes_of_string(admits ? "200" : "300"),
                                     none,
                                     none,
                                     none};
    take_events(guard); /* the beginning of this connection is among them */
    guard->admitted += admits && guard->admitted < guard->count;
    for (size_t i = 0; i < NK_COUNT_OF(reply); i++) {
        int flags = ZMQ_DONTWAIT | (i + 1 < NK_COUNT_OF(reply) ? ZMQ_SNDMORE : 0);
        while (zmq_send(guard->zap, reply[i].data, reply[i].size, flags) < 0 && errno == EINTR) {
        }
    }
}

/* False: there is no request. */
static bool receive(struct guard *guard, zmq_msg_t parts[PART_COUNT])
{
    for (size_t i = 0;;) {
        zmq_msg_t *part = &parts[nk_min_size(i, PART_COUNT - 1)];
        if (zmq_msg_recv(part, guard->zap, ZMQ_DONTWAIT) >= 0) {
            i++;
            if (zmq_msg_more(part) == 0) {
                return true;
            }
        } else if (errno != EINTR) {
            return false;
        }
    }
}

void guard_serve(struct guard *guard)
{
    for (bool more = true; more;) {
        zmq_msg_t parts[PART_COUNT];
        for (size_t i = 0; i < PART_COUNT; i++) {
            (void)zmq_msg_init(&parts[i]);
        }
        more = receive(guard, parts);
        if (more) {
            answer(guard, parts);
        }
        for (size_t i = 0; i < PART_COUNT; i++) {
            (void)zmq_msg_close(&parts[i]);
        }
    }
    take_events(guard);
}
