#pragma once

/* Combines the keyspaces that the shards have listed with the records in this gateway's user table.
 * Must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"

/* `keyspaces` is an array of pointers to Norikv__V1__Keyspace, and `unavailable_shards` is sorted.
 * Sets the quota and the state of each keyspace, and appends the keyspaces that have only a record,
 * which are allocated in `arena`. */
void keyspace_states_merge(const struct etcd_calls *calls, const uint32_t *unavailable_shards,
                           size_t unavailable_count, struct nk_arena *arena,
                           struct nk_buf *keyspaces);
