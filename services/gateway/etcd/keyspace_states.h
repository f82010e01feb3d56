#pragma once

/* Combines the keyspaces that the shards have listed with the records in this gateway's user table.
 * Must be called on the event loop thread. */

#include "services/gateway/etcd/calls.h"

/* The shards from `first` to before `end` have been listed, except for the sorted `unavailable`. */
struct keyspace_shards {
    uint32_t first;
    uint32_t end;
    const uint32_t *unavailable;
    size_t unavailable_count;
};

/* Appends the names that a listing must pass as KeyspaceRead.expected_names to `out_names`, as an
 * array of ProtobufCBinaryData that points into `arena`. */
void keyspace_states_collect_expected(const struct etcd_calls *calls, struct nk_arena *arena,
                                      struct nk_buf *out_names);

/* `keyspaces` is an array of pointers to Norikv__V1__Keyspace. Sets the quota and the state of each
 * keyspace, and appends those of the listed shards that have only a record, which are allocated in
 * `arena`. */
void keyspace_states_merge(const struct etcd_calls *calls, const struct keyspace_shards *shards,
                           struct nk_arena *arena, struct nk_buf *keyspaces);
