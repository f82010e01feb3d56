#pragma once

/* Decides which touches may use the reserve of a disk. A touch rewrites its record, so a client
 * that touches every key could fill the reserve, whereas locks and registrations must not expire
 * because a disk is full. A *renewal* is a touch that is accepted although a put would not be:
 *
 *   - In the first half of the reserve, its values must be small.
 *   - In the second half, they must be smaller still, and the keys must be due to expire within a
 *     minute or within half of their new TTL.
 *   - In the last quarter, a renewal before the last minute must also name the version of its key,
 *     as the holder of a lock does. These renewals are limited to a low rate. In the last minute
 *     before the holder would give up, they are limited only in the last sixteenth of the reserve,
 *     and have an allowance of their own.
 *
 * If the native tenant lacks space (tenant_space.h), the same conditions on time and versions apply
 * in the second half and the last quarter of the margin.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* The space that rate-limited renewals have used as of the monotonic time `updated_us`. */
struct renewal_allowance {
    uint64_t used_bytes;
    uint64_t updated_us;
};

/* The initial state is zero. */
struct renewals {
    struct renewal_allowance early;
    struct renewal_allowance last_chance;
};

/* Returns whether the touches of a write are renewals on a disk in the given state, and charges
 * them if they are rate-limited. The touched records must have been prefetched. */
bool renewals_admit(struct renewals *renewals, const struct request *write,
                    const struct kv_request *decoded, enum disk_state state);
