#pragma once

/* Keeps a tenant with many connections from congesting the node's incoming link. TCP divides a link
 * by connection, and hundreds of senders cause so much packet loss that all other connections,
 * including those of replication, wait for retransmission timeouts.
 *
 * The pacer therefore controls the congestion of a tenant's connections together (RFC 3124). If
 * many of them lose packets in one interval, it halves the rate at which each of them is read, and
 * otherwise it raises that rate until it no longer matters. The senders then wait for their receive
 * windows instead of filling the queue of the link.
 *
 * This module performs no I/O and is not thread-safe. */

#include "common/accounts/accounts.h"
#include "common/base/map.h"

/* The number of a tenant's connections that may lose packets in one interval. So few senders cause
 * less than one percent of loss. */
#define NK_PACER_LOSSY_MAX       ((size_t)16)

/* A tenant that sends fewer bytes per second is not slowed further. This limits the harm of losses
 * that have another cause, such as a wireless network. */
#define NK_PACER_TENANT_RATE_MIN ((uint64_t)(4 * NK_MIB))

/* The fields are private. */
struct nk_pacer {
    struct nk_map tenants;
};

void nk_pacer_init(struct nk_pacer *pacer);
void nk_pacer_deinit(struct nk_pacer *pacer);

/* Records that one connection has been read in the current interval, and whether packets on their
 * way to that connection were lost meanwhile. */
void nk_pacer_record(struct nk_pacer *pacer, nk_user_id tenant, uint64_t bytes, bool has_lost);

/* Ends an interval, whose duration must be positive, and adjusts the rates. */
void nk_pacer_adjust(struct nk_pacer *pacer, uint64_t interval_us);

/* Returns how long a connection must pause after a read of `bytes`, which is normally 0. */
uint64_t nk_pacer_pause_us(const struct nk_pacer *pacer, nk_user_id tenant, size_t bytes);
