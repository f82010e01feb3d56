#pragma once

/* The transport for frames between the processes of a cluster. It is implemented by
 * common/env_zmq/net_zmq.c and by the simulator, and must be called on the event loop thread.
 *
 * A peer is either an outgoing link to an address or a process that has connected to this one. Peer
 * IDs are never reused within a process. Frames from a peer arrive intact, in order and at most
 * once. Any frame can be lost without notice, for example when a connection breaks, so a role that
 * expects a response needs a timeout. */

#include "common/base/bytes.h"
#include "common/base/err.h"
#include "common/base/process_name.h"

/* Identifies a peer. 0 is not a valid ID. */
typedef uint64_t nk_peer;

/* How long a caller waits for the first response on a new link before it reconnects.
 *
 * The TCP handshake, the CURVE handshake and the first exchange take up to eight round trips, and
 * the round-trip time is not known yet, so the shorter timeout for established links cannot be
 * used. The long timeout does not delay recovery from an outage, because the transport retries the
 * connection at least once a second. */
#define NK_LINK_SETUP_TIMEOUT_MS ((uint64_t)10000)

enum nk_link_kind {
    /* A bidirectional link. The role sends requests with send() and gets responses in receive(). */
    NK_LINK_REQUEST,
    /* A receive-only link that delivers the frames that the remote process publishes. */
    NK_LINK_SUBSCRIBE,
};

struct nk_net_ops {
    /* Opens a link to an address such as "tcp://host:port" or "ipc://path". The transport connects
     * and reconnects in the background indefinitely. Returns NK_INVALID if the address is
     * malformed, or NK_BUSY if there are too many links. */
    enum nk_err (*open)(void *ctx, const char *address, enum nk_link_kind kind, nk_peer *out_peer);

    /* Sets the intended receiver of an open link. Only the bus (common/bus/bus.h) implements
     * this operation. Transports leave it NULL because they do not interpret frames. Call
     * nk_net_connect instead of using it directly. */
    void (*set_receiver)(void *ctx, nk_peer peer, const struct nk_process_name *receiver);

    /* Closes a link and drops its queued frames. Does nothing if `peer` is 0 or unknown. */
    void (*close)(void *ctx, nk_peer peer);

    /* Sends a frame, which need only remain valid during the call. Returns NK_BUSY if the peer's
     * queue is full, or NK_UNAVAILABLE if the peer is not connected. In both cases nothing was
     * sent. */
    enum nk_err (*send)(void *ctx, nk_peer peer, struct nk_bytes frame);

    /* Sends a frame to every subscriber. Slow subscribers lose frames. */
    void (*publish)(void *ctx, struct nk_bytes frame);

    /* Return this process's addresses for request links and for subscriptions, or "" if it does not
     * accept that kind of link. The strings remain valid until the process exits. */
    const char *(*bus_address)(void *ctx);
    const char *(*publish_address)(void *ctx);

    /* Returns the TCP port on which this process accepts connections from other nodes, or 0 if it
     * accepts none. The host is that of rpc_addr. */
    uint16_t (*bus_port)(void *ctx);

    /* Returns whether received frames are still queued because there were too many to process in
     * one event loop iteration. Meaningful only during a tick. */
    bool (*has_pending_frames)(void *ctx);
};

struct nk_net {
    const struct nk_net_ops *ops;
    void *ctx;
};

/* Opens a request link to the process `receiver` at `address`. If a different process is listening
 * at that address, it rejects all frames sent on the link. Returns the same errors as `open`. */
static inline enum nk_err nk_net_connect(const struct nk_net *net, const char *address,
                                         struct nk_process_name receiver, nk_peer *out_peer)
{
    enum nk_err err = net->ops->open(net->ctx, address, NK_LINK_REQUEST, out_peer);
    if (err == NK_OK && net->ops->set_receiver != NULL) {
        net->ops->set_receiver(net->ctx, *out_peer, &receiver);
    }
    return err;
}
