#pragma once

/* Compares the wall clock of this node with the wall clocks of its peers.
 *
 * Each link probe returns a reading of the peer's clock. The peer took that reading at an unknown
 * moment of the round trip, so the offset is known only within a range. This module uses the value
 * in that range that is closest to zero, so network delay never appears as an offset.
 *
 * All functions run on the event loop thread. */

#include "services/shardhost/host/host.h"

void clock_offsets_open(struct host *host);
void clock_offsets_close(struct host *host);

/* Updates the metric of each peer, and logs a warning about large offsets. Call once a second. */
void clock_offsets_tick(struct host *host);

/* The median of the wall clocks of this node and its reachable peers, in milliseconds since the
 * Unix epoch. If the number of clocks is even, the two fields contain the two middle values. With
 * at least two clocks, a single incorrect clock cannot make `low_ms` too high or `high_ms` too
 * low. */
struct median_wall_time {
    uint64_t low_ms;
    uint64_t high_ms;
};
struct median_wall_time clock_offsets_median(const struct host *host);

/* Returns the cluster time, and sets *out_now_us to the monotonic time to which it refers. The
 * cluster time is the median, except that it never goes back while a node without peers is running.
 * It is extrapolated from a recent measurement, so the function is cheap enough to call for every
 * write. A pause of the process can only lower `low_ms` and raise `high_ms`. */
struct median_wall_time clock_offsets_cluster_time(const struct host *host, uint64_t *out_now_us);
