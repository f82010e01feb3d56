#pragma once

/* Groups that are led here get the replicas that common/placement plans for them, as stores join
 * the cluster, and leaderships spread over the stores.  Loop thread. */

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct host;
struct shard;

struct growth {
    uint64_t due_us;             /* the next look at all groups */
    uint64_t spread_due_us;      /* at the leaderships, too */
    size_t shards_seen;          /* in use when that was done last */
    uint64_t stepped_us;         /* when a group last began to change */
    uint64_t settled_generation; /* of the cluster's state for which there was nothing to do */
};

/* Begins what is due, and sets due_us. */
void growth_tick(struct host *host);

/* The shard, which is led here, is to have a replica on the store `to` in place of the one on
 * `from`.  Forgotten after SHARD_MOVE_US unless it is said again: then a copy that was begun goes.
 * So a move needs no record of its own, and ends when its caller has gone. */
void growth_move(struct shard *shard, uint64_t from, uint64_t to);

/* Nothing is to be done until the cluster changes: the host need not wake for `due_us`. */
bool growth_settled(const struct host *host);
