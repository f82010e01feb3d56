#pragma once

/* Keeps a tenant with many connections from congesting the node's incoming link. TCP divides a link
 * by connection, and hundreds of senders cause so much packet loss that all other connections,
 * including those of replication, wait for retransmission timeouts.
 *
 * The pacer therefore controls the congestion of a tenant's connections together (RFC 3124). If
 * many of them lose packets in one interval, it halves the rate at which the tenant is read, and
 * otherwise it raises that rate until it no longer matters. A connection pauses after each read,
 * and its sender then waits for the receive window instead of filling the queue of the link.
 *
 * A tenant is identified by a key that the caller chooses. Times are monotonic. This module
 * performs no I/O and is not thread-safe. */

#include "common/base/heap.h"
#include "common/base/map.h"
#include "common/base/units.h"

/* The number of a tenant's connections that may lose packets in one interval. So few senders cause
 * less than one percent of loss. */
#define NK_PACER_LOSSY_MAX ((size_t)16)

/* The lowest rate of a tenant, in bytes per second. It bounds the pauses, and the harm of losses
 * that have another cause, such as a wireless network. */
#define NK_PACER_RATE_MIN  ((uint64_t)(2 * NK_MIB))

/* The fields are private. */
struct nk_pacer {
    struct nk_map tenants;
    struct nk_heap pauses;
};

/* The caller embeds a zeroed pause in each connection. The fields are private. */
struct nk_pause {
    struct nk_heap_node end;
    struct paced_tenant *tenant;
};

void nk_pacer_init(struct nk_pacer *pacer);

/* No pause may be active. */
void nk_pacer_deinit(struct nk_pacer *pacer);

/* Records that one connection has been read in the current interval, and whether packets on their
 * way to that connection were lost meanwhile. */
void nk_pacer_record(struct nk_pacer *pacer, struct nk_bytes tenant, uint64_t bytes, bool has_lost);

/* Ends an interval, whose duration must be positive, and adjusts the rates. */
void nk_pacer_adjust(struct nk_pacer *pacer, uint64_t interval_us);

bool nk_pacer_is_limited(const struct nk_pacer *pacer, struct nk_bytes tenant);

/* Starts an inactive pause after a read of `bytes`. The tenant must be limited. The connections
 * that are paused share the rate equally, so a small read causes a short pause. */
void nk_pacer_pause(struct nk_pacer *pacer, struct nk_pause *pause, struct nk_bytes tenant,
                    size_t bytes, uint64_t now_us);

/* Ends a pause, if it is active. */
void nk_pacer_resume(struct nk_pacer *pacer, struct nk_pause *pause);

/* Returns the pause that ends first and stores that time, or returns NULL. */
struct nk_pause *nk_pacer_first_pause(const struct nk_pacer *pacer, uint64_t *out_end_us);

static inline bool nk_pause_is_active(const struct nk_pause *pause)
{
    return pause->tenant != NULL;
}
