#pragma once

/* Decides which touches may use the reserve of a disk. A touch rewrites its record, so a client
 * that touches every key could fill the reserve, whereas locks and registrations must not expire
 * because a disk is full. A *renewal* is a touch that is accepted although a put would not be:
 *
 *   - In the first half of the reserve, its values must be small.
 *   - In the second half, they must be smaller still, and the keys must be due to expire within a
 *     minute or within half of their new TTL.
 *   - In the last quarter, a renewal before the last minute must also name the version of its key,
 *     as the holder of a lock does. These renewals are limited to a low rate.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* The space that the rate-limited renewals have used as of the monotonic time `updated_us`. The
 * initial state is zero. */
struct renewals {
    uint64_t used_bytes;
    uint64_t updated_us;
};

/* Returns whether the touches of a write are renewals on a disk in the given state, and charges
 * them if they are rate-limited. The touched records must have been prefetched. */
bool renewals_admit(struct renewals *renewals, const struct request *write,
                    const struct kv_request *decoded, enum disk_state state);
