#pragma once

/* Runs a bridge on a manual clock. The caller plays both the clients and the server, over real
 * sockets. */

#include <gnutls/gnutls.h>

#include "services/gateway/grpc/transport/bridge.h"

/* One end of a connection. `fd` is -1 while the socket is not open. */
struct rig_socket {
    int fd;
    bool has_eof;

    /* The client's TLS session, or NULL. */
    gnutls_session_t session;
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
    struct nk_registry *registry;
    struct nk_log log;
    struct nk_audit *audit;
    struct nk_config config;
    struct nk_tls *tls;
    gnutls_certificate_credentials_t client_credentials;
    struct poller poller;
    struct connection_table table;
    struct read_scheduler_metrics metrics;
    struct bridge *bridge;

    /* The server's socket that the bridge has created last, or -1. */
    int attached_fd;
};

void rig_open(struct rig *rig, bool has_tls);
void rig_close(struct rig *rig);

/* Runs the bridge until it has nothing to do. */
void rig_run(struct rig *rig);

/* Advances the clock, and runs the bridge's periodic tasks. */
void rig_advance(struct rig *rig, uint64_t duration_us);

/* Connects a client from 10.0.0.`host`, and sends the HTTP/2 preface if `sends_preface` is set. */
void rig_connect(struct rig *rig, struct rig_connection *connection, uint8_t host,
                 bool sends_preface);
void rig_disconnect(struct rig_connection *connection);

/* Sends as much as the socket accepts, and returns that size. With TLS, the size is at most that of
 * one record, and a socket that is full is closed. */
size_t rig_send(struct rig_socket *socket, struct nk_bytes bytes);

/* Receives all available data, and returns its size. */
size_t rig_receive(struct rig_socket *socket);
void rig_close_socket(struct rig_socket *socket);

/* Asserts that each side has received a prefix of what the other side has sent, and that every
 * header block has gained the ID of its connection. Returns whether nothing is missing. */
bool rig_verify(const struct rig *rig, const struct rig_connection *connection);
