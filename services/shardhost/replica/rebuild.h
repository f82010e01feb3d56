#pragma once

/* Rebuilds the replicas that have diverged from their groups (digest_comparison.h).
 *
 * Such a replica is quarantined at once, and is then repaired from a snapshot like a corrupt
 * replica. Only one host in the cluster fetches these snapshots at a time, so that a bug in the
 * digest cannot make all hosts replace their data together. The hosts take turns by announcing
 * their state in their heartbeats, which works without the system shard and the admin process.
 *
 * All functions must be called on the event loop thread. */

#include <stdbool.h>
#include <stdint.h>

struct host;
struct replica;

/* The values are sent in heartbeats. */
enum rebuild_turn {
    REBUILD_IDLE = 0,
    REBUILD_WAITING = 1,
    REBUILD_ACTIVE = 2,
};

void rebuild_open(struct host *host);
void rebuild_close(struct host *host);

/* Takes or gives up the host's turn. Returns UINT64_MAX, because heartbeats wake the host. */
uint64_t rebuild_tick(struct host *host);

enum rebuild_turn rebuild_turn(const struct host *host);

/* Quarantines a running replica, and requests a snapshot for it. */
void rebuild_begin(struct replica *replica);

/* Records that a snapshot has replaced the replica's tables, or that the replica is being freed. */
void rebuild_end(struct replica *replica);

/* Returns whether the replica must be rebuilt, but it is not this host's turn. */
bool rebuild_is_waiting(const struct replica *replica);

/* Returns whether a replica cannot be rebuilt because its snapshot does not fit below the high
 * watermark. */
bool rebuild_needs_space(const struct host *host);
