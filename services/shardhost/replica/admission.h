#pragma once

/* Admission control for groups whose members have full or stalled disks.
 *
 * Each host reports its disk state (enum disk_state) to its peers. The leader makes the decisions,
 * because only the leader knows which followers are up to date:
 *
 *   - Puts are accepted if a quorum has DISK_AVAILABLE. Deletes are accepted unless a quorum has
 *     DISK_EXHAUSTED.
 *   - A follower with DISK_CRITICAL receives entries only if there is no quorum without it. A
 *     single full disk therefore does not block puts, and retains space for votes, deletes and
 *     compactions.
 *   - Such a follower also misses deletes. Once the data has shrunk enough to fit on its disk, its
 *     replicas are replaced (replica_repair.c), which frees the space of their old tables.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

/* Returns NK_OK if the leader may accept the write now. Otherwise, returns the error for the client
 * and sets *out_message, which is valid until the next call or proposal. NK_NOT_LEADER means that a
 * quorum has disk space but this host does not, so leadership is about to be transferred. */
NK_MUST_CHECK enum nk_err admission_check_write(const struct replica *replica, bool is_put,
                                                const char **out_message);

/* Returns whether admission_check_write might reject a write to any shard. This check is cheap. */
bool admission_is_restricted(const struct host *host);

/* Returns whether the leader is withholding entries from the replica on `store`. The entries are
 * sent with a later heartbeat, once that disk has space or the quorum needs the replica. */
bool admission_withholds_entries(const struct replica *replica, uint64_t store);

/* Returns the average table size per replica at which this host's disk, which is DISK_CRITICAL or
 * worse, would have enough space again. Returns 0 if the disk has space, or if it would be full
 * even without tables. */
uint64_t admission_replica_capacity_bytes(const struct host *host);

/* Returns whether the leader should replace the replica on `store`, because entries are being
 * withheld from it and the local replicas are small enough to fit there. Average sizes are
 * comparable because keys are distributed by hash. */
bool admission_should_replace(const struct replica *replica, uint64_t store);

/* Returns whether another replica could win an election. That is impossible if a quorum reports
 * that its disks cannot persist votes. */
bool admission_may_elect(const struct replica *replica);
