#pragma once

/* A non-blocking TLS connection, whose readiness comes from one epoll instance. */

#include <netinet/in.h>

#include "common/base/buf.h"

/* What all sockets share. */
struct tls_network {
    struct ssl_ctx_st *context;
    int epoll_fd;
};

/* A zeroed socket is closed. An open socket must not be moved. */
struct tls_socket {
    struct ssl_st *ssl;
    bool is_readable;
    bool is_writable;

    /* The bytes to send, of which `sent_bytes` have been sent. */
    struct nk_buf output;
    size_t sent_bytes;
};

/* Returns false if the authority's certificate cannot be loaded. Servers with a certificate of
 * another authority receive no request. */
bool tls_network_init(struct tls_network *network, const char *ca_file);

/* Waits until a socket has become ready, or for the timeout. */
void tls_network_wait(struct tls_network *network, int timeout_ms);

/* Starts to connect. The socket remains closed if that fails. */
void tls_socket_open(struct tls_socket *socket, struct tls_network *network,
                     const struct sockaddr_in *address, bool is_http2);

/* Resets the connection, if it is open. */
void tls_socket_close(struct tls_socket *socket);

/* Returns whether an open socket has finished its handshake. */
bool tls_socket_is_established(const struct tls_socket *socket);

/* Continues the handshake, and sends the output. Returns whether all output has been sent. An error
 * closes the socket. */
bool tls_socket_flush(struct tls_socket *socket);

/* Returns the number of bytes that have been read, which may be 0. An error closes the socket. */
size_t tls_socket_read(struct tls_socket *socket, uint8_t *out, size_t size);
