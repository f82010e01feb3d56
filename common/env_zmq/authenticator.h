#pragma once

/* Protects the bus's TCP port when a cluster secret is configured. The authenticator verifies
 * client keys (ZAP, ZeroMQ RFC 27), records failed connections in the audit log, and limits the
 * number of unauthenticated connections. All functions must be called on the event loop thread. */

#include "common/service/audit.h"

#include "channel.h"

struct authenticator;

/* Creates an authenticator. Call it before the router binds to TCP, because CURVE accepts any
 * client key without a ZAP handler. Returns NULL if sockets or descriptors are exhausted. */
struct authenticator *authenticator_open(void *context, struct channel *router,
                                         struct nk_audit *audit);
void authenticator_close(struct authenticator **authenticator);

/* Sets the number of outgoing links, which determines the limit on unauthenticated connections. */
void authenticator_set_link_count(struct authenticator *authenticator, size_t link_count);

/* Returns the ZAP descriptor. Call authenticator_serve when it or the router's monitor descriptor
 * becomes readable. */
int authenticator_fd(const struct authenticator *authenticator);
void authenticator_serve(struct authenticator *authenticator);

/* Marks the connection on which the router received `frame` as authenticated. */
void authenticator_frame_received(struct authenticator *authenticator, const zmq_msg_t *frame);
