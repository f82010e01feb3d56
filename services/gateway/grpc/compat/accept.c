/* The connections of the gRPC port, and the descriptors that they may take.
 *
 * gRPC 1.51 ends a listener for good when accept4() fails for any reason but EAGAIN: for want of a
 * free descriptor (CVE-2023-4785), or because one client has gone again.  It has no setting for
 * this and none for the number of connections.  But it calls accept4() through the dynamic linker,
 * which finds the one below: a program's own functions come before those of the C library.
 *
 *   descriptor number   0 ............... limit / 2 ................... limit
 *                       files, bus, HTTP  | gRPC connections | room for new ones
 *
 * Each new connection moves to the upper half, so the rest of the process always finds a free
 * number below.  When the upper half is full, new connections are closed at once.  As long as
 * numbers at its end are taken, connections that have been silent longest are ended to make room.
 * Every other caller of accept4() (HTTP, ZeroMQ) gets what the system says.
 *
 * accept4() has no context, so this state exists once in a process. */

#include "services/gateway/grpc/internal.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/tcp.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/units.h"

#include "services/gateway/grpc/compat/connections.h"

/* A higher limit of the process is not used: the kernel's table would grow to the highest number,
 * 8 bytes for each. */
#define DESCRIPTORS_MAX       ((uint64_t)65536)
#define LISTENERS_MAX         8    /* one for each address that the host part of rpc_addr has */
#define LISTENER_FD_MAX       4096 /* they are opened at the start, when numbers are low */
#define ROOM_MAX              64   /* numbers that are to be free for new connections */
#define CANDIDATES            32   /* connections that are compared to find a silent one */
#define SILENT_MS             1000 /* a connection that sent something later is never ended */
#define HTTP2_PREFACE_BYTES   33   /* what a client sends first: RFC 9113, 3.4 */
#define SYSTEM_SHORT_PAUSE_MS 10

#define STATE_ESTABLISHED     1 /* tcpi_state; the kernel's header has no name for it */

static struct {
    _Atomic size_t count;
    int fds[LISTENERS_MAX];
    int port;
} listeners;

static _Atomic unsigned accept_count; /* calls for one of them */
static _Atomic unsigned served_count; /* connections that gRPC was given */
static int spare = -1;                /* a descriptor to be given up for refusing a connection */

static bool is_grpc_listener(int fd);
static void refuse_one(int listener);
static int move_to_upper_half(int fd);
static int descriptor_limit(void);
static void end_a_silent_one(int first, int limit);
static uint64_t silence_ms(int fd);
static bool listens(int fd);
static int port_of(int fd);

int accept4(int listener, __SOCKADDR_ARG address, socklen_t *restrict size, int flags)
{
    socklen_t capacity = size != NULL ? *size : 0;
    for (;;) {
        int fd = (int)syscall(SYS_accept4, listener, address.__sockaddr__, size, flags);
        if (!is_grpc_listener(listener)) {
            return fd;
        }
        atomic_fetch_add(&accept_count, 1);
        if (fd >= 0) {
            fd = move_to_upper_half(fd);
            if (fd >= 0 && !connections_add(fd, (size_t)descriptor_limit() / 2)) {
                (void)close(fd);
            } else if (fd >= 0) {
                atomic_fetch_add(&served_count, 1);
                return fd;
            }
        } else if (errno == EAGAIN || errno == EBADF || errno == EINVAL) {
            return -1; /* no connection is waiting; the listener is closed */
        } else if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM) {
            refuse_one(listener);
        }
        /* Any other error is that of one connection: the next one is accepted. */
        if (size != NULL) {
            *size = capacity;
        }
    }
}

void listener_init(int port)
{
    size_t count = 0; /* gRPC does not tell which descriptors it listens on */
    for (int fd = 0; fd < LISTENER_FD_MAX && count < LISTENERS_MAX; fd++) {
        if (listens(fd) && port_of(fd) == port) {
            listeners.fds[count++] = fd;
        }
    }
    NK_ASSERT(count > 0);
    listeners.port = port;
    spare = eventfd(0, EFD_CLOEXEC);
    atomic_store(&listeners.count, count);
}

void listener_deinit(void)
{
    atomic_store(&listeners.count, 0);
    if (spare >= 0) {
        (void)close(spare);
        spare = -1;
    }
}

void listener_close_idle(void)
{
    int limit = descriptor_limit();
    int first = limit / 2;
    int room = (limit - first) / 8 < ROOM_MAX ? (limit - first) / 8 : ROOM_MAX;
    for (int fd = limit - room; fd < limit; fd++) {
        if (fcntl(fd, F_GETFD) != -1) {
            end_a_silent_one(first, limit);
        }
    }
}

bool listener_is_healthy(void)
{
    static bool waited;
    static unsigned count_then;
    static unsigned served_then;
    bool waits = false;
    for (size_t i = 0; i < atomic_load(&listeners.count); i++) {
        struct tcp_info info = {0};
        socklen_t size = sizeof info;
        /* Of a listener tcpi_unacked is the number of connections that wait to be accepted. */
        waits = waits || (getsockopt(listeners.fds[i], IPPROTO_TCP, TCP_INFO, &info, &size) == 0 &&
                          info.tcpi_unacked > 0);
    }
    unsigned count = atomic_load(&accept_count);
    bool stands_still = waits && waited && count == count_then;
    waited = waits;
    count_then = count;
    int limit = descriptor_limit();
    int next = fcntl(spare, F_DUPFD_CLOEXEC, limit / 2);
    if (next >= 0) {
        (void)close(next);
    }
    /* While clients take every number that becomes free, there may be none at each look. */
    unsigned served = atomic_load(&served_count);
    bool serves = served != served_then;
    served_then = served;
    return serves || (!stands_still && next >= 0 && next < limit);
}

static bool is_grpc_listener(int fd)
{
    for (size_t i = 0; i < atomic_load(&listeners.count); i++) {
        if (listeners.fds[i] == fd) {
            return true;
        }
    }
    return false;
}

/* The process has no free descriptor.  gRPC accepts until EAGAIN, and then waits for new
 * connections only (epoll, edge-triggered).  So the waiting ones must be taken off the queue:
 * closing the spare descriptor gives room to accept one and close it. */
static void refuse_one(int listener)
{
    if (spare >= 0) {
        (void)close(spare);
    }
    int fd = (int)syscall(SYS_accept4, listener, NULL, NULL, SOCK_CLOEXEC);
    if (fd >= 0) {
        (void)close(fd);
    } else if (errno != EAGAIN) {
        (void)poll(NULL, 0, SYSTEM_SHORT_PAUSE_MS); /* the whole system is short of files */
    }
    spare = eventfd(0, EFD_CLOEXEC);
}

/* -1: it is full, and the connection is closed. */
static int move_to_upper_half(int fd)
{
    int limit = descriptor_limit();
    int moved = fcntl(fd, F_DUPFD_CLOEXEC, limit / 2);
    (void)close(fd);
    if (moved >= limit) {
        (void)close(moved);
        return -1;
    }
    return moved;
}

/* Asked for each time: it can change while the process runs. */
static int descriptor_limit(void)
{
    struct rlimit files;
    int failed = getrlimit(RLIMIT_NOFILE, &files);
    NK_ASSERT(failed == 0);
    return (int)nk_min_u64(files.rlim_cur, DESCRIPTORS_MAX);
}

/* Looks at a few connections, at the next few the next time. */
static void end_a_silent_one(int first, int limit)
{
    static unsigned position;
    int silent = -1;
    uint64_t longest_ms = SILENT_MS;
    for (int i = 0; i < CANDIDATES; i++) {
        int fd = first + (int)(position++ % (unsigned)(limit - first));
        uint64_t ms = silence_ms(fd);
        if (ms > longest_ms) {
            longest_ms = ms;
            silent = fd;
        }
    }
    if (silent >= 0) {
        (void)shutdown(silent, SHUT_RDWR); /* gRPC sees the end of the connection and closes it */
    }
}

/* Since the client sent something; 0: this is no open connection of the gRPC port.  A client that
 * has not even begun to speak HTTP/2 counts as silent for longer than all that have. */
static uint64_t silence_ms(int fd)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 ||
        info.tcpi_state != STATE_ESTABLISHED || port_of(fd) != listeners.port) {
        return 0;
    }
    uint64_t ms = info.tcpi_last_data_recv;
    bool never_began = info.tcpi_bytes_received < HTTP2_PREFACE_BYTES && ms > SILENT_MS;
    return never_began ? ms + UINT32_MAX : ms;
}

static bool listens(int fd)
{
    int listening = 0;
    socklen_t size = sizeof listening;
    return getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listening, &size) == 0 && listening != 0;
}

/* 0: it has none. */
static int port_of(int fd)
{
    struct sockaddr_storage bound = {0};
    socklen_t size = sizeof bound;
    if (getsockname(fd, (struct sockaddr *)&bound, &size) != 0 ||
        (bound.ss_family != AF_INET && bound.ss_family != AF_INET6)) {
        return 0;
    }
    /* It lies at the same place for both families. */
    return ntohs(((const struct sockaddr_in *)(const void *)&bound)->sin_port);
}
