#pragma once

/* Tracks client connections and evicts slow clients.
 *
 * A connection is considered to be waiting for the client whenever no handler is processing its
 * request. Waiting connections are queued, oldest first, and are closed if they wait too long or if
 * the server needs a slot for a new client. A client that sends data very slowly therefore cannot
 * tie up memory or lock out other clients.
 *
 * All functions run on the HTTP thread. */

#include <stdint.h>

#include "common/base/buf.h"
#include "common/base/host_table.h"
#include "common/base/list.h"
#include "common/base/share.h"
#include "common/tls/tls.h"

struct MHD_Connection;

/* The resources used by all connections from one IP address. */
struct host {
    struct nk_host links;
    size_t body_bytes;
};

struct link {
    struct MHD_Connection *connection;

    /* The node in the queue of waiting connections. It is unlinked while the handler is processing
     * a request. */
    struct nk_list queue_node;

    /* The time at which the connection started waiting for the client. */
    uint64_t since_us;
    int fd;
    struct nk_endpoint peer;
    struct host *host;

    /* The user of the latest request that had one, or NK_SHARE_UNKNOWN. */
    nk_share_user user;

    /* The TLS session, or NULL without TLS. libmicrohttpd frees it before the link is freed. */
    void *session;
    bool established;
    const struct nk_tls_files *files;

    /* The result of verifying the client certificate. It is zeroed until the first check. */
    struct nk_tls_client client;

    /* A copy of the target from the latest request line, or NULL. */
    char *target;
};

struct link *link_new(struct MHD_Connection *connection, struct nk_list *queue, int fd,
                      uint64_t now_us);
void link_free(struct link **link);

/* Saves a copy of the request target. */
void link_set_target(struct link *link, const char *target);

void link_mark_waiting(struct link *link, struct nk_list *queue, uint64_t now_us);
void link_mark_busy(struct link *link);

/* Closes the oldest waiting connection of the user with the most connections in `shares`, and among
 * those of the host with the most connections. Unauthenticated connections are closed first if
 * they exceed the reserve of a pool of `count_max`. libmicrohttpd sees a client disconnect. */
void link_evict_one(struct nk_list *queue, const struct nk_shares *shares, size_t count_max);

/* Closes all connections that have been waiting since before `since_us`. */
void link_evict_older(struct nk_list *queue, uint64_t since_us);
