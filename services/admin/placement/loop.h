#pragma once

/* The placement loop, which runs while this process is the active admin process.
 *
 * Each round collects the shardhosts' reports, computes a plan (common/placement/planner.h) and
 * sends its steps to the shards' leaders. The plan is not stored and no result is awaited, because
 * the next round observes what has happened. All functions must be called on the event loop
 * thread. */

#include "services/admin/state/context.h"

/* `admin` is borrowed until placement_loop_free, which must precede the closing of admin->calls. */
struct placement_loop *placement_loop_new(struct admin *admin);
void placement_loop_free(struct placement_loop **loop);

/* Advances the current round. Returns the monotonic time in microseconds of the next tick. */
uint64_t placement_loop_tick(struct placement_loop *loop);

/* Makes the next round start soon, and returns its number. */
uint64_t placement_loop_refresh(struct placement_loop *loop);

/* Appends the latest plan as a packed norikv.v1.Placement with at most `limit` steps. Returns false
 * if neither the given round nor a later one has produced a plan. */
bool placement_loop_describe(const struct placement_loop *loop, uint64_t round, uint32_t limit,
                             struct nk_buf *out);
