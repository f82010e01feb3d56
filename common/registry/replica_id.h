#pragma once

/* The ID of a replica that is added to a group encodes the term in which it was assigned. */

#include <stdint.h>

/* The IDs of added replicas start here. The value must never be lowered, because a store accepts
 * only increasing IDs. */
#define REPLICA_IDS_ADDED_MIN ((uint64_t)1 << 41)
#define REPLICA_IDS_PER_TERM  ((uint64_t)1 << 24)

/* Returns the term of an added replica's ID, or 0 for any other ID. */
static inline uint64_t nk_replica_id_term(uint64_t id)
{
    return id >= REPLICA_IDS_ADDED_MIN ? (id - REPLICA_IDS_ADDED_MIN) / REPLICA_IDS_PER_TERM : 0;
}
