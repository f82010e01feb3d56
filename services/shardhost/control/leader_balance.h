#pragma once

/* Transfers leadership so that the healthy hosts lead similar numbers of shards. The periodic
 * review (group_review.h) calls these functions on the event loop thread. evacuation.h moves
 * leaders away from degraded hosts. */

#include "services/shardhost/control/store_list.h"

struct replica;

/* The state of leader balancing during one review. */
struct leader_balance_pass {
    struct store_list *stores;

    /* The number of shards for which another store should lead, and its limit in this review. */
    size_t transfer_count;
    size_t transfers_max;

    /* Set if this review cannot balance leaders, because the last attempt is too recent, the
     * leader counts are still changing, or a store keeps failing. */
    bool postponed;
};

void leader_balance_open(struct host *host);
void leader_balance_close(struct host *host);

/* Starts a review. Overwrites the leader counts of the stores that are not eligible to lead. */
struct leader_balance_pass leader_balance_begin(struct host *host, struct store_list *stores);

/* Transfers the leadership of a group if that evens out the load. This host must lead the group,
 * and `current` must describe it. */
void leader_balance_review(struct leader_balance_pass *pass, struct replica *replica,
                           const struct placement_plan *current);

/* Returns the monotonic time in microseconds from which a review may balance leaders again. The
 * time is at most a second after the last review. */
uint64_t leader_balance_next_us(const struct host *host);
