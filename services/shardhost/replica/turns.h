#pragma once

/* Admission counts bytes, but a small request to a keyspace can be costly (struct kv_request).
 * Such requests therefore take *turns*. A keyspace has at most one that is proposed but not
 * applied, and one that is on a worker. The others wait in replica->requests.awaiting_turn, where
 * they can expire and delay no other keyspace. api/keyspace.c serves them again.
 *
 * `bit` is the keyspace's bit, or 0 for a request that needs no turn. All functions must be called
 * on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns whether a request may run now. */
bool turn_is_free(const struct request *request, uint64_t bit);

/* Returns true if a request may run now. Otherwise, queues a copy of it or rejects it. */
bool turn_await(const struct request *request, uint64_t bit);

/* Takes the turn for a write until the entry at `index` has been applied. The turn for a read is
 * taken and returned through replica->turns.reading. */
void turn_take_for_write(struct replica *replica, uint64_t bit, raft_index index);
