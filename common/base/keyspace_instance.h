#pragma once

/* The *instance* of a keyspace distinguishes it from earlier and later ones of the same name. Its
 * record, its users and its shard store the same number. The instance is 0 for the default keyspace
 * and for those that were created before cluster version 0.13.0. */

#include <stdint.h>

/* The shard's instance for a name whose keyspace has been deleted, or for any unknown name once the
 * shard may have lost keyspaces. No client's request has it. */
constexpr uint64_t NK_KEYSPACE_DELETED = 1;

/* Returns whether an instance belongs to a keyspace that has been created explicitly. */
static inline bool nk_keyspace_is_bound(uint64_t instance)
{
    return instance > NK_KEYSPACE_DELETED;
}

/* Returns the instance for a new keyspace. */
static inline uint64_t nk_keyspace_new_instance(uint64_t random)
{
    return random | 2;
}
