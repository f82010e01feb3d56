#pragma once

/* The consistency levels of a read. deploy/docs/concepts/consistency.md specifies their
 * guarantees. */

#include "common/base/bytes.h"

/* The levels are ordered from the strongest to the weakest. */
enum nk_consistency {
    NK_CONSISTENCY_LINEARIZABLE,
    NK_CONSISTENCY_LEASE,
    NK_CONSISTENCY_BOUNDED_STALENESS,
    NK_CONSISTENCY_STALE,
};

/* Parses the `consistency` field of a request. An empty name selects the default level. Returns
 * false if the name is unknown. */
bool nk_consistency_parse(struct nk_bytes name, enum nk_consistency *out_level);

/* Returns whether a follower may serve a read at this level. */
static inline bool nk_consistency_allows_followers(enum nk_consistency level)
{
    return level == NK_CONSISTENCY_BOUNDED_STALENESS || level == NK_CONSISTENCY_STALE;
}
