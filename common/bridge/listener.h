#pragma once

/* Accepts the connections of a port. All functions run on the thread of the poller. */

#include "common/bridge/bridge.h"

/* The maximum number of sockets, of which a host name needs one for each of its addresses. */
#define NK_LISTENER_SOCKETS_MAX ((size_t)8)

/* The fields of these two structs are private. */
struct nk_listener_socket {
    struct nk_poller_socket base;
    struct nk_listener *listener;
};

struct nk_listener {
    struct nk_poller *poller;
    nk_bridge_selector *select_bridge;
    void *ctx;
    struct nk_listener_socket sockets[NK_LISTENER_SOCKETS_MAX];
    size_t socket_count;
    size_t accepts_per_event;

    /* Whether a connection has been served, and whether a connection has failed for lack of
     * resources, since the last call of nk_listener_check. */
    bool has_served;
    bool has_failed;
};

/* Takes ownership of non-blocking, listening sockets and starts accepting connections, which will
 * be charged to `budget`. Returns the errors of nk_poller_add. Call nk_listener_close in either
 * case. */
enum nk_err nk_listener_open(struct nk_listener *listener, struct nk_poller *poller,
                             const struct nk_budget *budget, const int *fds, size_t fd_count,
                             nk_bridge_selector *select_bridge, void *ctx);

/* Closes the sockets. Does nothing for a closed or zeroed listener. Must not be called during
 * nk_poller_dispatch. */
void nk_listener_close(struct nk_listener *listener);

/* Returns false if every connection since the previous call has failed for lack of resources. Call
 * it periodically, because it also resumes accepting after the process has run out of
 * descriptors. */
bool nk_listener_check(struct nk_listener *listener);
