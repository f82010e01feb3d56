#pragma once

/* Stores that support each other, without Raft.
 *
 * Each store leads a group that has a replica on every other one: it sends appends, and each reply
 * carries the epoch.  A replica follows until support for its leader's store ends; then it is free
 * to help another one.  After every millisecond these claims are checked, and the first violation
 * is kept as text:
 *   lease    while a leader counts on a store's support, the replica there has followed it without
 *            a break since the epoch was recorded, or the store has restarted and does not vote yet
 *   deaf     a store that has heard nothing from another for long is not supported by it
 * and those of network.h. */

#include "tests/sim/raft/network.h"

struct mesh;

/* `append_every_ms`: on average, from each store to some other; 0: only mesh_append. */
struct mesh *mesh_open(const struct network_options *options, uint32_t append_every_ms);
void mesh_close(struct mesh **mesh);

/* For faults and time; time goes on with mesh_advance. */
struct network *mesh_network(const struct mesh *mesh);
void mesh_advance(struct mesh *mesh, uint64_t span_ms);
void mesh_crash(struct mesh *mesh, uint64_t store);

/* The leader on `from` sends an append to its replica on `to`. */
void mesh_append(struct mesh *mesh, uint64_t from, uint64_t to);

/* Whether the leader on `store` may count on its replica on `by` now. */
bool mesh_supported(const struct mesh *mesh, uint64_t store, uint64_t by);

/* Events of liveness since the mesh was opened. */
uint64_t mesh_event_count(const struct mesh *mesh);

/* The first violated claim; NULL: none so far. */
const char *mesh_violation(const struct mesh *mesh);
