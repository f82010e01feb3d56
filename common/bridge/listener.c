#include "common/bridge/listener.h"

#include <errno.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <unistd.h>

#include "common/base/units.h"

/* The number of connections that are accepted before the worker serves its other sockets. The
 * kernel's queue cannot distinguish hosts, so it must drain quickly even if each iteration also
 * computes a signature. These connections hold descriptors before the budget can reclaim others for
 * them, so they are also limited to a fraction of the budget. */
#define ACCEPTS_PER_EVENT 64
#define ACCEPTS_DIVISOR   8

static void accept_connections(struct nk_poller_socket *socket, uint32_t)
{
    struct nk_listener *listener =
        NK_CONTAINER_OF(socket, struct nk_listener_socket, base)->listener;
    for (size_t i = 0; i < listener->accepts_per_event; i++) {
        struct sockaddr_storage address = {0};
        socklen_t size = sizeof address;
        int fd =
            accept4(socket->fd, (struct sockaddr *)&address, &size, SOCK_CLOEXEC | SOCK_NONBLOCK);
        if (fd >= 0) {
            struct nk_endpoint peer = nk_endpoint_of(&address);
            nk_bridge_add(listener->select_bridge(listener->ctx), fd, &peer);
            listener->has_served = true;
        } else if (errno == EMFILE || errno == ENFILE || errno == ENOBUFS || errno == ENOMEM) {
            /* The connection waits in the accept queue until nk_listener_check retries. */
            listener->has_failed = true;
            nk_poller_modify(listener->poller, socket, 0);
            return;
        } else if (errno == EAGAIN) {
            return;
        }
        /* Other errors affect only one connection. */
    }
}

enum nk_err nk_listener_open(struct nk_listener *listener, struct nk_poller *poller,
                             const struct nk_budget *budget, const int *fds, size_t fd_count,
                             nk_bridge_selector *select_bridge, void *ctx)
{
    NK_ASSERT(fd_count <= NK_LISTENER_SOCKETS_MAX);
    *listener = (struct nk_listener){
        .poller = poller, .select_bridge = select_bridge, .ctx = ctx, .socket_count = fd_count};
    listener->accepts_per_event =
        nk_min_size(1 + nk_budget_connections_max(budget) / ACCEPTS_DIVISOR, ACCEPTS_PER_EVENT);
    enum nk_err err = NK_OK;
    for (size_t i = 0; i < fd_count; i++) {
        listener->sockets[i] =
            (struct nk_listener_socket){{.fd = fds[i], .ready = accept_connections}, listener};
        if (err == NK_OK) {
            err = nk_poller_add(poller, &listener->sockets[i].base, EPOLLIN);
        }
    }
    return err;
}

void nk_listener_close(struct nk_listener *listener)
{
    for (size_t i = 0; i < listener->socket_count; i++) {
        nk_poller_remove(listener->poller, &listener->sockets[i].base);
        (void)close(listener->sockets[i].base.fd);
    }
    listener->socket_count = 0;
}

bool nk_listener_check(struct nk_listener *listener)
{
    for (size_t i = 0; i < listener->socket_count; i++) {
        nk_poller_modify(listener->poller, &listener->sockets[i].base, EPOLLIN);
    }
    bool is_healthy = listener->has_served || !listener->has_failed;
    listener->has_served = false;
    listener->has_failed = false;
    return is_healthy;
}
