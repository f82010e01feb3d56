#pragma once

/* One connection.  From an answer to the end of the next request the server waits for the client,
 * which may be slow or silent.  Connections in that state are in a queue, the longest wait first.
 * The first one is ended when it has waited too long, and when no connection is free for a new
 * client. So clients that send a byte now and then cannot hold memory or keep other clients out.
 *
 * HTTP thread only. */

#include <stdint.h>

#include "common/base/list.h"
#include "common/base/endpoint.h"
#include "common/tls/tls.h"

struct MHD_Connection;

/* What the connections from one IP address have together. */
struct host {
    size_t link_count;
    size_t body_bytes;
};

struct link {
    struct MHD_Connection *connection;
    struct nk_list place; /* in the queue; not linked while the server owes an answer */
    uint64_t since_us;    /* when the wait for the client began */
    int fd;
    struct nk_endpoint peer;
    struct host *host;

    /* With TLS; else NULL. */
    void *session; /* the library frees it before the link ends */
    bool established;
    const struct nk_tls_files *files;
    struct nk_tls_client client; /* zeros: not checked yet */

    /* Of the request whose first line was read last; NULL: none.  The text is ours; the library
     * works on its own, so `end` says where that one ended. */
    char *target;
    const char *target_end;
};

struct link *link_new(struct MHD_Connection *connection, struct nk_list *line, int fd,
                      uint64_t now_us);
void link_free(struct link **link);

void link_set_target(struct link *link, const char *target); /* of the library */

void link_waits_for_client(struct link *link, struct nk_list *line, uint64_t now_us);
void link_waits_for_us(struct link *link);

/* Answers the request in place of the library, for which the connection is closed from here on.
 * `title` and `message` need no escapes. */
void link_refuse(struct link *link, unsigned status, const char *title, const char *message);

/* Ends the first one of the host that has most connections, if there is one; to the library it
 * looks as if the client had ended it. */
void link_end_one(struct nk_list *line);

/* Ends all that have waited since before `since_us`. */
void link_end_older(struct nk_list *line, uint64_t since_us);
