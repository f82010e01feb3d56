#pragma once

/* Protects the bus's TCP port when a cluster secret is configured. The guard authenticates client
 * keys (ZAP, ZeroMQ RFC 27), records failed connections in the audit log, and limits the number of
 * unauthenticated connections. All functions must be called on the event loop thread. */

#include "common/service/audit.h"

#include "channel.h"

struct guard;

/* Creates a guard. Call it before the router binds to TCP, because CURVE accepts any client key
 * without a ZAP handler. Returns NULL if sockets or descriptors are exhausted. */
struct guard *guard_open(void *context, struct channel *router, struct nk_audit *audit);
void guard_close(struct guard **guard);

/* Returns the ZAP descriptor. Call guard_serve when it or the router's monitor descriptor becomes
 * readable. */
int guard_fd(const struct guard *guard);
void guard_serve(struct guard *guard);

/* Marks the connection on which the router received `frame` as authenticated. */
void guard_frame_received(struct guard *guard, const zmq_msg_t *frame);
