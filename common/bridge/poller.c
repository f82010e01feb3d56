#include "common/bridge/poller.h"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/timerfd.h>
#include <unistd.h>

#include "common/base/assert.h"
#include "common/base/units.h"

#define EVENTS_MAX 128

static _Thread_local const struct nk_poller *claimed;

/* Watches the eventfd or the timerfd in a field of the poller, whose address identifies its events.
 * The descriptor is edge-triggered, so it never has to be read. */
static bool add_notifier(const struct nk_poller *poller, int *fd)
{
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.ptr = fd};
    return *fd >= 0 && epoll_ctl(poller->fd, EPOLL_CTL_ADD, *fd, &event) == 0;
}

enum nk_err nk_poller_init(struct nk_poller *poller)
{
    poller->fd = epoll_create1(EPOLL_CLOEXEC);
    poller->wakeup_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    poller->timer_fd = timerfd_create(CLOCK_MONOTONIC, TFD_CLOEXEC | TFD_NONBLOCK);
    poller->timer_us = UINT64_MAX;
    atomic_init(&poller->is_woken, false);
    bool is_ready =
        add_notifier(poller, &poller->wakeup_fd) && add_notifier(poller, &poller->timer_fd);
    return is_ready ? NK_OK : NK_BUSY;
}

void nk_poller_deinit(struct nk_poller *poller)
{
    const int fds[] = {poller->fd, poller->wakeup_fd, poller->timer_fd};
    for (size_t i = 0; i < NK_COUNT_OF(fds); i++) {
        if (fds[i] >= 0) {
            (void)close(fds[i]);
        }
    }
}

void nk_poller_claim(const struct nk_poller *poller)
{
    claimed = poller;
}

enum nk_err nk_poller_add(struct nk_poller *poller, struct nk_poller_socket *socket,
                          uint32_t events)
{
    struct epoll_event event = {.events = events, .data.ptr = socket};
    socket->events = events;
    return epoll_ctl(poller->fd, EPOLL_CTL_ADD, socket->fd, &event) == 0 ? NK_OK : NK_BUSY;
}

void nk_poller_modify(struct nk_poller *poller, struct nk_poller_socket *socket, uint32_t events)
{
    if (socket->events != events) {
        struct epoll_event event = {.events = events, .data.ptr = socket};
        socket->events = events;
        int failed = epoll_ctl(poller->fd, EPOLL_CTL_MOD, socket->fd, &event);
        NK_ASSERT(failed == 0);
    }
}

void nk_poller_remove(struct nk_poller *poller, struct nk_poller_socket *socket)
{
    (void)epoll_ctl(poller->fd, EPOLL_CTL_DEL, socket->fd, NULL);
}

void nk_poller_wait(struct nk_poller *poller)
{
    (void)poll(&(struct pollfd){.fd = poller->fd, .events = POLLIN}, 1, -1);
}

size_t nk_poller_dispatch(struct nk_poller *poller)
{
    struct epoll_event events[EVENTS_MAX];
    int event_count = epoll_wait(poller->fd, events, EVENTS_MAX, 0);
    size_t socket_count = 0;
    for (int i = 0; i < event_count; i++) {
        if (events[i].data.ptr == &poller->timer_fd) {
            poller->timer_us = UINT64_MAX;
        } else if (events[i].data.ptr != &poller->wakeup_fd) {
            struct nk_poller_socket *socket = events[i].data.ptr;
            socket->ready(socket, events[i].events);
            socket_count++;
        }
    }
    return socket_count;
}

/* An earlier timer is left running, because a busy worker would otherwise reprogram the timer in
 * every iteration. */
void nk_poller_set_deadline(struct nk_poller *poller, uint64_t deadline_us, uint64_t now_us)
{
    if (poller->timer_us <= deadline_us) {
        return;
    }
    poller->timer_us = nk_max_u64(deadline_us, now_us + 1);
    uint64_t timeout_us = poller->timer_us - now_us;
    struct itimerspec timer = {.it_value = {.tv_sec = (time_t)(timeout_us / NK_US_PER_SEC),
                                            .tv_nsec = (long)(timeout_us % NK_US_PER_SEC) * 1000}};
    int failed = timerfd_settime(poller->timer_fd, 0, &timer, NULL);
    NK_ASSERT(failed == 0);
}

void nk_poller_wake(struct nk_poller *poller)
{
    if (!atomic_exchange(&poller->is_woken, true) && claimed != poller) {
        int failed = eventfd_write(poller->wakeup_fd, 1);
        NK_ASSERT(failed == 0);
    }
}

static void wake_poller(void *poller)
{
    nk_poller_wake(poller);
}

struct nk_waker nk_poller_waker(struct nk_poller *poller)
{
    return (struct nk_waker){wake_poller, poller};
}

bool nk_poller_take_wakeup(struct nk_poller *poller)
{
    return atomic_exchange(&poller->is_woken, false);
}
