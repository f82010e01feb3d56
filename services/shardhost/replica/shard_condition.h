#pragma once

/* Derives the condition of a shard from the state of its local replica. */

#include "common/service/shard_condition.h"

struct replica;

/* Returns the condition of a running replica's shard. The result is authoritative on a leader that
 * has applied its committed entries, and may be out of date on any other replica. Must be called on
 * the event loop thread. */
enum nk_shard_condition replica_shard_condition(const struct replica *replica);
