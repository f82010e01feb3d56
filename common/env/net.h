#pragma once

/* Frames between the processes of a cluster.  Implementations: common/env_zmq/net_zmq.c (ZeroMQ),
 * tests/sim/env/net.c.  All calls from the loop thread of the role.
 *
 * A peer is one conversation partner of this process: a link that we opened to an address, or a
 * process that opened one to us.  Peer numbers are never reused while the process lives.  Frames of
 * one peer arrive whole, at most once and in order; any of them may be lost (a process died, a
 * connection broke), and neither side is told.  A role that needs an answer keeps a deadline. */

#include "common/base/bytes.h"
#include "common/base/err.h"
#include "common/base/process_name.h"

typedef uint64_t nk_peer; /* 0: none */

/* How long a caller waits for the first response on a new link before it replaces the link.
 *
 * TCP, the CURVE handshake and the first exchange take up to eight round trips, and the round-trip
 * time is not known yet, so the shorter timeout of an established link must not apply. The long
 * wait does not delay recovery from an outage, because the transport itself tries to connect at
 * least once a second. */
#define NK_LINK_SETUP_TIMEOUT_MS ((uint64_t)10000)

enum nk_link_kind {
    NK_LINK_REQUEST,   /* both ways: send() to it, its answers arrive by receive() */
    NK_LINK_SUBSCRIBE, /* one way: what the other side publishes arrives by receive() */
};

struct nk_net_ops {
    /* Opens a link to `address` ("tcp://host:port", "ipc://path", or the simulator's).  Connecting
     * goes on in the background for ever.  NK_INVALID: not an address; NK_BUSY: too many links. */
    enum nk_err (*open)(void *ctx, const char *address, enum nk_link_kind kind, nk_peer *out_peer);

    /* Names the process that an open link is meant to reach. NULL in transports, which do not
     * interpret frames; common/service/bus.h implements it. Use nk_net_connect. */
    void (*set_receiver)(void *ctx, nk_peer peer, const struct nk_process_name *receiver);

    /* Forgets a link; what waits on it is dropped.  0 and unknown peers are no-ops. */
    void (*close)(void *ctx, nk_peer peer);

    /* Hands one frame over; the bytes are copied or gone when the call returns.
     * NK_BUSY: the partner's queue is full; NK_UNAVAILABLE: it is gone or not connected now.
     * Either way nothing was sent. */
    enum nk_err (*send)(void *ctx, nk_peer peer, struct nk_bytes frame);

    /* Sends one frame to every process that has subscribed; slow ones lose frames. */
    void (*publish)(void *ctx, struct nk_bytes frame);

    /* The addresses for request links and for subscribe links to this process; borrowed for the
     * life of the process, "" where it offers none. */
    const char *(*bus_address)(void *ctx);
    const char *(*publish_address)(void *ctx);

    /* The TCP port at which processes of other nodes reach this one, at the host of rpc_addr; 0:
     * none. */
    uint16_t (*bus_port)(void *ctx);

    /* In a tick: frames that had arrived may come only after it, because there were too many for
     * one turn of the loop. */
    bool (*frames_wait)(void *ctx);
};

struct nk_net {
    const struct nk_net_ops *ops;
    void *ctx;
};

/* Opens a request link to the process `receiver` at `address`. Any other process at that address
 * rejects the frames of the link. Returns the errors of `open`. */
static inline enum nk_err nk_net_connect(const struct nk_net *net, const char *address,
                                         struct nk_process_name receiver, nk_peer *out_peer)
{
    enum nk_err err = net->ops->open(net->ctx, address, NK_LINK_REQUEST, out_peer);
    if (err == NK_OK && net->ops->set_receiver != NULL) {
        net->ops->set_receiver(net->ctx, *out_peer, &receiver);
    }
    return err;
}
