/* Accepts connections on the gRPC port and limits the file descriptors that they use.
 *
 * gRPC 1.51 permanently stops a listener when accept4() fails with an error other than EAGAIN, for
 * example when the process runs out of descriptors (CVE-2023-4785) or a client disconnects early.
 * No setting changes this or limits the number of connections. This file therefore interposes
 * accept4(). The dynamic linker prefers the executable's definition to the C library's.
 *
 *   descriptor number   0 ............... limit / 2 ................... limit
 *                       files, bus, HTTP  | gRPC connections | reserve
 *
 * Each new connection is moved to the upper half of the descriptor range, so that gRPC clients
 * cannot starve the rest of the process. The range ends earlier if the memory limit allows fewer
 * connections. When the range is full, new connections are closed immediately. While fewer
 * descriptors are free than the reserve holds, the longest-idle connections are closed. Calls for
 * other listeners (HTTP, ZeroMQ) pass through unchanged.
 *
 * The state is global, because accept4() has no context argument. */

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

/* Caps the descriptor range even if RLIMIT_NOFILE is higher, because the kernel's descriptor table
 * takes 8 bytes per slot up to the highest descriptor in use. */
#define DESCRIPTORS_MAX     ((uint64_t)65536)

/* gRPC opens one listener for each address that the host in rpc_addr resolves to. */
#define LISTENERS_MAX       8

/* Listeners have low descriptor numbers, because they are opened at startup. */
#define LISTENER_FD_MAX     4096

/* The maximum number of descriptors reserved for new connections. */
#define RESERVE_MAX         64

/* The number of connections sampled when choosing an idle connection to close. */
#define CANDIDATES          32

/* A connection that received data within this period is never closed as idle. */
#define IDLE_MIN_MS         1000

/* The minimum size of the client connection preface (RFC 9113, section 3.4). */
#define HTTP2_PREFACE_BYTES 33
#define SHORTAGE_BACKOFF_MS 10

/* The tcpi_state of an established connection. The kernel header does not define it. */
#define STATE_ESTABLISHED   1

static struct {
    _Atomic size_t count;
    int fds[LISTENERS_MAX];
    int port;
    size_t connections_max;
} listeners;

/* The descriptors of gRPC connections are in [first, limit). */
struct descriptor_range {
    int first;
    int limit;
};

/* The number of accept attempts on the gRPC listeners. */
static _Atomic unsigned accept_count;

/* The number of connections returned to gRPC. */
static _Atomic unsigned served_count;

/* A descriptor that is released temporarily to reject a connection if no descriptor is free. */
static int spare_fd = -1;

static bool is_grpc_listener(int fd);
static void reject_pending_connection(int listener);
static int move_to_range(int fd, struct descriptor_range range);
static struct descriptor_range connection_range(void);
static int find_free_descriptor(int first);
static void close_idlest_connection(int first, int limit);
static uint64_t idle_time_ms(int fd);
static bool is_listening(int fd);
static int local_port(int fd);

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
            struct descriptor_range range = connection_range();
            fd = move_to_range(fd, range);
            if (fd >= 0 && !connections_add(fd, (size_t)(range.limit - range.first))) {
                (void)close(fd);
            } else if (fd >= 0) {
                atomic_fetch_add(&served_count, 1);
                return fd;
            }
        } else if (errno == EAGAIN || errno == EBADF || errno == EINVAL) {
            /* No connection is pending, or the listener has been closed. */
            return -1;
        } else if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM) {
            reject_pending_connection(listener);
        }
        /* Other errors affect only one connection, so continue with the next. */
        if (size != NULL) {
            *size = capacity;
        }
    }
}

void listener_init(int port, size_t connections_max)
{
    /* Scan for the listening sockets, because gRPC does not expose them. */
    size_t count = 0;
    for (int fd = 0; fd < LISTENER_FD_MAX && count < LISTENERS_MAX; fd++) {
        if (is_listening(fd) && local_port(fd) == port) {
            listeners.fds[count++] = fd;
        }
    }
    NK_ASSERT(count > 0);
    listeners.port = port;
    listeners.connections_max = connections_max;
    spare_fd = eventfd(0, EFD_CLOEXEC);
    atomic_store(&listeners.count, count);
}

void listener_deinit(void)
{
    atomic_store(&listeners.count, 0);
    if (spare_fd >= 0) {
        (void)close(spare_fd);
        spare_fd = -1;
    }
}

void listener_close_idle(void)
{
    struct descriptor_range range = connection_range();
    int count = range.limit - range.first;
    int reserve = count / 8 < RESERVE_MAX ? count / 8 : RESERVE_MAX;

    /* A connection keeps its descriptor in the reserve after other connections have ended, so each
     * free descriptor below the reserve compensates for one such connection. */
    int search_start = range.first;
    for (int fd = range.limit - reserve; fd < range.limit; fd++) {
        if (fcntl(fd, F_GETFD) == -1) {
            continue;
        }
        int free_fd = find_free_descriptor(search_start);
        if (free_fd >= 0 && free_fd < range.limit - reserve) {
            search_start = free_fd + 1;
        } else {
            close_idlest_connection(range.first, range.limit);
        }
    }
}

bool listener_is_healthy(void)
{
    static bool had_backlog;
    static unsigned previous_accept_count;
    static unsigned previous_served_count;
    bool has_backlog = false;
    for (size_t i = 0; i < atomic_load(&listeners.count); i++) {
        struct tcp_info info = {0};
        socklen_t size = sizeof info;
        /* For a listening socket, tcpi_unacked is the length of the accept queue. */
        has_backlog = has_backlog ||
                      (getsockopt(listeners.fds[i], IPPROTO_TCP, TCP_INFO, &info, &size) == 0 &&
                       info.tcpi_unacked > 0);
    }
    unsigned count = atomic_load(&accept_count);
    bool stalled = has_backlog && had_backlog && count == previous_accept_count;
    had_backlog = has_backlog;
    previous_accept_count = count;
    struct descriptor_range range = connection_range();
    int next = find_free_descriptor(range.first);
    /* Under load, new connections may consume every freed descriptor before this check runs. The
     * port is still considered healthy if it has accepted a connection since the previous check. */
    unsigned served = atomic_load(&served_count);
    bool made_progress = served != previous_served_count;
    previous_served_count = served;
    return made_progress || (!stalled && next >= 0 && next < range.limit);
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

/* Accepts and closes one connection when the process is out of descriptors, using the slot of the
 * spare descriptor. The accept queue must be drained, because gRPC uses edge-triggered epoll and is
 * not notified again about connections that are already pending. */
static void reject_pending_connection(int listener)
{
    if (spare_fd >= 0) {
        (void)close(spare_fd);
    }
    int fd = (int)syscall(SYS_accept4, listener, NULL, NULL, SOCK_CLOEXEC);
    if (fd >= 0) {
        (void)close(fd);
    } else if (errno != EAGAIN) {
        /* Back off, because the shortage is system-wide. */
        (void)poll(NULL, 0, SHORTAGE_BACKOFF_MS);
    }
    spare_fd = eventfd(0, EFD_CLOEXEC);
}

/* Moves `fd` into `range` and returns the new descriptor. If the range is full, closes the
 * connection and returns -1. */
static int move_to_range(int fd, struct descriptor_range range)
{
    int moved = fcntl(fd, F_DUPFD_CLOEXEC, range.first);
    (void)close(fd);
    if (moved >= range.limit) {
        (void)close(moved);
        return -1;
    }
    return moved;
}

/* Returns the range for connections. It is not cached, because the limit on open files can change
 * at run time. */
static struct descriptor_range connection_range(void)
{
    struct rlimit files;
    int failed = getrlimit(RLIMIT_NOFILE, &files);
    NK_ASSERT(failed == 0);
    uint64_t limit = nk_min_u64(files.rlim_cur, DESCRIPTORS_MAX);
    return (struct descriptor_range){
        .first = (int)(limit / 2),
        .limit = (int)nk_min_u64(limit, limit / 2 + listeners.connections_max),
    };
}

/* Returns the lowest unused descriptor that is at least `first`, or -1 if there is none. */
static int find_free_descriptor(int first)
{
    int fd = fcntl(spare_fd, F_DUPFD_CLOEXEC, first);
    if (fd >= 0) {
        (void)close(fd);
    }
    return fd;
}

/* Samples CANDIDATES descriptors and shuts down the connection that has been idle longest.
 * Successive calls cycle through the range. */
static void close_idlest_connection(int first, int limit)
{
    static unsigned position;
    int idlest = -1;
    uint64_t longest_ms = IDLE_MIN_MS;
    for (int i = 0; i < CANDIDATES; i++) {
        int fd = first + (int)(position++ % (unsigned)(limit - first));
        uint64_t ms = idle_time_ms(fd);
        if (ms > longest_ms) {
            longest_ms = ms;
            idlest = fd;
        }
    }
    if (idlest >= 0) {
        /* gRPC closes the descriptor when it reads EOF. */
        (void)shutdown(idlest, SHUT_RDWR);
    }
}

/* Returns the time since the client last sent data, or 0 if `fd` is not an established gRPC
 * connection. If an idle client has not sent the HTTP/2 preface, the result is inflated so that its
 * connection is closed first. */
static uint64_t idle_time_ms(int fd)
{
    struct tcp_info info = {0};
    socklen_t size = sizeof info;
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0 ||
        info.tcpi_state != STATE_ESTABLISHED || local_port(fd) != listeners.port) {
        return 0;
    }
    uint64_t ms = info.tcpi_last_data_recv;
    bool no_preface = info.tcpi_bytes_received < HTTP2_PREFACE_BYTES && ms > IDLE_MIN_MS;
    return no_preface ? ms + UINT32_MAX : ms;
}

static bool is_listening(int fd)
{
    int listening = 0;
    socklen_t size = sizeof listening;
    return getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listening, &size) == 0 && listening != 0;
}

/* Returns the local port of a socket, or 0 if it is not an IP socket. */
static int local_port(int fd)
{
    struct sockaddr_storage bound = {0};
    socklen_t size = sizeof bound;
    if (getsockname(fd, (struct sockaddr *)&bound, &size) != 0 ||
        (bound.ss_family != AF_INET && bound.ss_family != AF_INET6)) {
        return 0;
    }
    /* The port has the same offset in sockaddr_in and sockaddr_in6. */
    return ntohs(((const struct sockaddr_in *)(const void *)&bound)->sin_port);
}
