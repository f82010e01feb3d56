#pragma once

/* The connections of the gRPC port by their descriptors, and what one host may take of it.  A host
 * other than localhost may have
 *
 *   - half of the port's connections;
 *   - 1,024 connections that have brought no call yet, which covers unfinished handshakes;
 *   - open streams that cost 320 MiB (frames.h).  Beyond that its costliest connection is ended.
 *
 * The hooks have no context, so the table exists once in a process.  Any thread. */

#include "services/gateway/grpc/grpc.h"

void connections_begin(const struct gateway_grpc_options *options); /* borrowed until the end */
void connections_end(void);

/* gRPC sees no new stream from now on. */
void connections_hide_new_streams(void);

/* How many streams gRPC has been shown. */
uint64_t connections_stream_count(void);

/* The port has room for `count_max`.  False: this host has too many, and it is to be closed. */
bool connections_add(int fd, size_t count_max);

/* Of hooks.c.  Nothing else names that file, so without this call the linker would leave it out. */
void hooks_init(void);

/* ---- For hooks.c.  A descriptor that is no connection of the port is left alone. ---- */

/* A connection, also when its descriptor has been given to another one; zeros: none. */
struct connection_id {
    int fd;
    uint64_t number;
};

/* Zeros if it is no connection of the port.  Its bytes as the system has them are HTTP/2 if
 * `*out_plain`, else TLS. */
struct connection_id connections_find(int fd, bool *out_plain);

/* The next bytes of TLS from the client.  False: the connection has to end. */
bool connections_received_tls(struct connection_id id, struct nk_bytes bytes);

#define CONNECTIONS_RANDOM_BYTES ((size_t)32)

/* The connection whose ClientHello has this random, once. */
struct connection_id connections_claim(const uint8_t random[CONNECTIONS_RANDOM_BYTES]);

/* These take HTTP/2.  False: the connection has to end.  `drained`: see frames_drained. */
bool connections_received(struct connection_id id, uint8_t *data, size_t size);
void connections_sent(struct connection_id id, struct nk_bytes bytes, bool drained);

/* The connection is ended after that time, when its client's certificate expires. */
void connections_expire(struct connection_id id, int64_t left_ms);

void connections_tell_tls_failure(struct connection_id id, const char *reason); /* also for zeros */
