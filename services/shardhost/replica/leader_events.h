#pragma once

/* Logs the changes in the set of shards that this host leads. A node failure causes hundreds of
 * leadership changes at once, so the changes are counted and logged as one summary when they stop.
 * All functions must be called on the event loop thread. */

#include "common/env/env.h"

struct leader_events;

/* `shard_count` includes the system shard. The environment is borrowed until
 * leader_events_close. */
void leader_events_open(const struct nk_env *env, uint32_t shard_count,
                        struct leader_events **out_events);

/* Logs any remaining changes and releases the module. */
void leader_events_close(struct leader_events **events);

/* Records whether this host leads a shard. Does nothing if the state has not changed. */
void leader_events_record(struct leader_events *events, uint32_t shard, bool leads);

/* Logs the summary if it is due. Call it about once a second. */
void leader_events_tick(struct leader_events *events);
