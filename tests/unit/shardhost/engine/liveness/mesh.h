#pragma once

/* A simulated cluster that runs the liveness protocol without Raft.
 *
 * Each store acts as the leader of a group with a replica on every other store. It sends appends,
 * and each reply carries the support epoch. A replica follows its leader until support for the
 * leader's store ends. After every simulated millisecond, the mesh checks the invariants of
 * network.h and the following two, and records the first violation:
 *
 *   - "lease": While a leader relies on a store's support, the replica on that store has followed
 *     it continuously since the epoch was recorded, unless the store has restarted and may not vote
 *     yet.
 *   - "one-way": A store that has long received nothing from a peer is not supported by that
 *     peer. */

#include "tests/sim/raft/network.h"

struct mesh;

/* Opens a mesh in which each store sends an append to a random peer about every `append_every_ms`.
 * If the interval is 0, appends are sent only by mesh_append. */
struct mesh *mesh_open(const struct network_options *options, uint32_t append_every_ms);
void mesh_close(struct mesh **mesh);

/* Returns the network, for injecting faults. Use mesh_advance to advance the time. */
struct network *mesh_network(const struct mesh *mesh);
void mesh_advance(struct mesh *mesh, uint64_t span_ms);
void mesh_crash(struct mesh *mesh, uint64_t store);

/* Sends an append from the leader on store `from` to its follower on store `to`. */
void mesh_append(struct mesh *mesh, uint64_t from, uint64_t to);

/* Returns whether the leader on `store` can currently rely on its follower on store `by`. */
bool mesh_supported(const struct mesh *mesh, uint64_t store, uint64_t by);

/* Returns the number of liveness events since the mesh was opened. */
uint64_t mesh_event_count(const struct mesh *mesh);

/* Returns a description of the first violated invariant, or NULL. */
const char *mesh_violation(const struct mesh *mesh);
