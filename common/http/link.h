#pragma once

/* Joins a connection of the bridge with the connection of libmicrohttpd at the other end of its
 * socket pair. Either may close first, and the link exists until both have closed. All functions
 * run on the HTTP thread. */

#include "common/bridge/bridge.h"

#include "turns.h"

struct exchange;
struct MHD_Connection;

struct link {
    struct http_server *http;

    /* Each is NULL after it has closed. `connection` is also NULL until libmicrohttpd starts it. */
    struct nk_connection *client;
    struct MHD_Connection *connection;

    /* The socket of libmicrohttpd, which the server watches for the end of the input. */
    struct nk_poller_socket socket;

    /* The node in the server's list of starting links, or in that of links that have ended. */
    struct nk_list node;
    struct nk_endpoint peer;
    struct nk_tls_client certificate;

    /* A copy of the target from the latest request line, or NULL. */
    char *target;

    /* The current exchange and its open stream, or NULL. */
    struct exchange *exchange;
    struct nk_http_stream *stream;

    /* The current turn of the exchange or the stream. */
    struct turn turn;

    /* Whether the client has ended its input or has been disconnected, and whether
     * link_repeat_eof has notified libmicrohttpd of that. */
    bool has_ended;
    bool has_repeated_eof;
};

/* Frees the link if both of its connections have closed. */
void link_free_if_closed(struct link *link);

void link_set_need(struct link *link, enum nk_connection_need need);

/* Closes the connection after the output that libmicrohttpd has already written. */
void link_disconnect(const struct link *link);

/* Makes libmicrohttpd read the end of the input once it has read all data. It uses edge-triggered
 * events and stops at a short read, so it misses an EOF that was already waiting behind data. */
void link_repeat_eof(struct link *link);
