#pragma once

/* Runs a bridge with the HTTP/2 protocol on a manual clock. The caller plays both the clients and
 * the server, over real sockets. */

#include "services/gateway/grpc/transport/connections.h"
#include "tests/unit/tls/authority.h"

#define RIG_CONNECTIONS_MAX 4

/* One end of a connection. `fd` is -1 while the socket is not open. */
struct rig_socket {
    int fd;
    bool has_eof;

    /* The client's TLS session, or NULL. */
    SSL *session;
    struct nk_buf sent;
    struct nk_buf received;
};

struct rig_connection {
    struct nk_endpoint address;
    struct rig_socket client;
    struct rig_socket server;
};

struct rig {
    uint64_t now_us;

    /* The amount by which each read of the clock advances it. */
    uint64_t us_per_clock_read;
    bool has_tls;
    struct test_authority authority;
    struct nk_poller poller;
    struct nk_budget *budget;
    struct http2_connections connections;
    struct nk_bridge *bridge;

    /* The server's socket that the bridge has created last, or -1. */
    int attached_fd;
};

void rig_open_with_limit(struct rig *rig, bool has_tls, size_t connections_max);
void rig_close(struct rig *rig);

static inline void rig_open(struct rig *rig, bool has_tls)
{
    rig_open_with_limit(rig, has_tls, RIG_CONNECTIONS_MAX);
}

/* Runs the bridge until it has nothing to do. */
void rig_run(struct rig *rig);

/* Advances the clock, and runs the bridge's periodic tasks. */
void rig_advance(struct rig *rig, uint64_t duration_us);

/* Connects a client from 10.0.0.`host`, and sends the HTTP/2 preface if `sends_preface` is set. */
void rig_connect(struct rig *rig, struct rig_connection *connection, uint8_t host,
                 bool sends_preface);
void rig_disconnect(struct rig_connection *connection);

/* Starts or continues the TLS handshake of a client. Returns whether it has finished. */
bool rig_continue_handshake(struct rig *rig, struct rig_socket *client);

/* Sends as much as the socket accepts, and returns that size. With TLS, the size is at most that of
 * one record, and a socket that is full is closed. */
size_t rig_send(struct rig_socket *socket, struct nk_bytes bytes);

/* Receives all available data, and returns its size. */
size_t rig_receive(struct rig_socket *socket);
void rig_close_socket(struct rig_socket *socket);

/* Asserts that each side has received a prefix of what the other side has sent, apart from a final
 * GOAWAY frame, and that every header block has gained its IDs. Returns whether nothing is
 * missing. */
bool rig_verify(const struct rig *rig, const struct rig_connection *connection);
