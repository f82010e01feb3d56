#pragma once

/* Manages one connection to another shardhost, and determines when an unresponsive connection may
 * be replaced.
 *
 * TCP doubles its retransmission timeout during an outage and may not retransmit for seconds after
 * the outage has ended, so a new connection recovers sooner than the old one. A new link has a
 * longer timeout than an established one, because its setup takes several round trips.
 *
 * A zeroed struct is a closed link. Times are in milliseconds on the monotonic clock. All functions
 * must be called on the event loop thread. */

#include "common/env/net.h"

struct peer_link {
    /* 0 if the link is closed, or if it could not be opened. */
    nk_peer number;

    /* Whether the peer has responded since the link was opened. */
    bool established;
    uint64_t opened_ms;

    /* How long the current attempt may take to be established. It is 0 before the first open. */
    uint64_t setup_timeout_ms;
};

/* Closes the link if it is open, and connects to the shardhost of `store` at `address`. A failure
 * to connect is handled like an unresponsive peer. `expected_setup_ms` is how long the setup should
 * take according to the measured round-trip time. That value is used only if the previous
 * connection was established. */
void peer_link_open(struct peer_link *link, const struct nk_net *net, const char *address,
                    uint64_t store, uint64_t expected_setup_ms, uint64_t now_ms);
void peer_link_close(struct peer_link *link, const struct nk_net *net);

/* Returns whether an unresponsive link must stay open, because its setup may still be in
 * progress. */
bool peer_link_in_setup(const struct peer_link *link, uint64_t now_ms);
