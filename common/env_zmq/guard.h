#pragma once

/* Guards the TCP port of a bus that has a secret: answers ZeroMQ's question whether a client's key
 * is one of ours (ZAP, ZeroMQ RFC 27), tells the audit of connections that fail, and bounds those
 * that have not shown the secret yet.  Loop thread. */

#include <zmq.h>

#include "common/service/audit.h"

#include "channel.h"

struct guard;

/* Before the router binds to TCP: without a guard CURVE takes any client's key.  NULL: no more
 * sockets or descriptors. */
struct guard *guard_open(void *context, struct channel *router, struct nk_audit *audit);
void guard_close(struct guard **guard);

/* guard_serve is due when this or the descriptor of the router's monitor has become readable. */
int guard_fd(const struct guard *guard);
void guard_serve(struct guard *guard);

/* The router has received this frame. */
void guard_heard(struct guard *guard, const zmq_msg_t *frame);
