#pragma once

/* Accepts the connections of the gRPC port. All functions run on the thread of the poller. */

#include "common/base/endpoint.h"
#include "services/gateway/grpc/transport/poller.h"

/* The maximum number of sockets, of which a host name needs one for each of its addresses. */
#define LISTENER_SOCKETS_MAX ((size_t)8)

/* Takes ownership of a non-blocking socket. Returns NK_BUSY if the port is full. */
typedef enum nk_err listener_callback(void *ctx, int fd, const struct nk_endpoint *peer);

/* The fields of these two structs are private. */
struct listener_socket {
    struct poller_socket base;
    struct listener *listener;
};

struct listener {
    struct poller *poller;
    listener_callback *accepted;
    void *ctx;
    struct listener_socket sockets[LISTENER_SOCKETS_MAX];
    size_t socket_count;

    /* Whether a connection has been served, and whether a connection has failed for lack of
     * resources, since the last call of listener_check. */
    bool has_served;
    bool has_failed;
};

/* Takes ownership of non-blocking, listening sockets and starts accepting connections. Returns the
 * errors of poller_add. Call listener_close in either case. */
NK_MUST_CHECK enum nk_err listener_open(struct listener *listener, struct poller *poller,
                                        const int *fds, size_t fd_count,
                                        listener_callback *accepted, void *ctx);

/* Closes the sockets. Does nothing for a closed or zeroed listener. Must not be called during
 * poller_dispatch. */
void listener_close(struct listener *listener);

/* Returns false if every connection since the previous call has failed for lack of resources. Call
 * it periodically, because it also resumes accepting after the process has run out of
 * descriptors. */
bool listener_check(struct listener *listener);
