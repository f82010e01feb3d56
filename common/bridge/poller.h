#pragma once

/* Combines a worker's sockets, its timer and wakeups from other threads into one descriptor, which
 * a thread or another event loop can wait for.
 *
 * Only nk_poller_wake is thread-safe. Times are microseconds on the monotonic clock. */

#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

#include "common/accounts/accounts.h"
#include "common/base/err.h"

/* A level-triggered socket. */
struct nk_poller_socket {
    int fd;

    /* Receives a mask of EPOLL* flags. */
    void (*ready)(struct nk_poller_socket *socket, uint32_t events);

    /* The requested events. This field is private. */
    uint32_t events;
};

struct nk_poller {
    /* An epoll descriptor, which is readable while nk_poller_dispatch has work. */
    int fd;

    /* The remaining fields are private. */
    int wakeup_fd;
    int timer_fd;
    uint64_t timer_us;
    _Atomic bool is_woken;
};

/* Returns NK_BUSY if the process is out of descriptors. Call nk_poller_deinit in either case. */
enum nk_err nk_poller_init(struct nk_poller *poller);
void nk_poller_deinit(struct nk_poller *poller);

/* Declares that the calling thread runs the poller. That thread must check nk_poller_is_woken
 * before it sleeps, so it needs no system call to wake itself. */
void nk_poller_claim(const struct nk_poller *poller);

/* Starts watching a socket, which must not move until it is removed. Returns NK_BUSY if the kernel
 * is out of memory or watches. */
enum nk_err nk_poller_add(struct nk_poller *poller, struct nk_poller_socket *socket,
                          uint32_t events);

/* Replaces the requested events. EPOLLHUP and EPOLLERR are always reported. */
void nk_poller_modify(struct nk_poller *poller, struct nk_poller_socket *socket, uint32_t events);

/* Stops watching a socket, if it is being watched. Must be called before the descriptor is closed.
 * Closing alone is not sufficient, because the kernel reports events while any reference to the
 * socket remains, such as that of a process that is reading /proc (see epoll(7)). `ready` can still
 * be called until the current nk_poller_dispatch returns. */
void nk_poller_remove(struct nk_poller *poller, struct nk_poller_socket *socket);

/* Blocks until `fd` is readable. */
void nk_poller_wait(struct nk_poller *poller);

/* Calls the handlers of a bounded number of ready sockets without blocking, and returns their
 * number. */
size_t nk_poller_dispatch(struct nk_poller *poller);

/* Ensures that `fd` becomes readable at or before `deadline_us`. */
void nk_poller_set_deadline(struct nk_poller *poller, uint64_t deadline_us, uint64_t now_us);

/* Wakes the poller's thread. Writes that precede this call are visible to that thread after
 * nk_poller_take_wakeup has returned true. */
void nk_poller_wake(struct nk_poller *poller);

/* Returns a waker that calls nk_poller_wake. */
struct nk_waker nk_poller_waker(struct nk_poller *poller);

/* Returns whether there has been a wakeup since the last call, and clears it. */
bool nk_poller_take_wakeup(struct nk_poller *poller);

static inline bool nk_poller_is_woken(struct nk_poller *poller)
{
    return atomic_load(&poller->is_woken);
}
