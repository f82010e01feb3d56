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
 *   - A put that needs a disk which is reclaiming space, or a follower that is catching up, waits
 *     instead of failing with DISK_FULL, because it can succeed without an operator's action.
 *
 * All functions must be called on the event loop thread. */

#include "services/shardhost/replica/replica.h"

#define DISK_PRESSURE_WAITING_TEXT                                                                 \
    "OVERLOADED: waiting for disk space to be reclaimed, or for a lagging replica"

/* Returns NK_OK if the leader may accept the write now. Otherwise, returns the error for the client
 * and sets *out_message, which is valid until the next call or proposal. NK_NOT_LEADER means that a
 * quorum has disk space but this host does not, so leadership is about to be transferred. NK_BUSY
 * means that the write may wait. */
enum nk_err disk_pressure_check_write(const struct replica *replica, bool is_put,
                                      const char **out_message);

/* Returns whether the disk of any host restricts writes. This check is cheap. */
bool disk_pressure_is_restricted(const struct host *host);

/* Returns whether a quorum of the shard is up to date and has space for puts. */
bool disk_pressure_quorum_has_space(const struct replica *replica);

/* Returns whether the disk of any member of the shard has no space for puts. */
bool disk_pressure_restricts_member(const struct replica *replica);

/* Returns whether disk_pressure_check_write might delay or reject a put. This check is cheap. */
bool disk_pressure_may_delay_puts(const struct replica *replica);

/* Returns the state, up to DISK_CRITICAL, in which the accepted writes will leave this host's disk
 * or the disks that a quorum needs. Touches need this forecast, because they take up no space until
 * they are flushed. */
enum disk_state disk_pressure_state_after_flushes(const struct replica *replica);

/* Returns the space that large deletions may use on this host and on a quorum of the shard. It
 * includes a quarter of the reserve, because a deletion is the first step in freeing a full
 * disk. */
uint64_t disk_pressure_deletion_space_bytes(const struct replica *replica);

/* Returns whether the leader is withholding entries from the replica on `store`. The entries are
 * sent with a later heartbeat, once that disk has space or the quorum needs the replica. */
bool disk_pressure_withholds_entries(const struct replica *replica, uint64_t store);

/* Returns the maximum average table size per replica that would fit on this host's disk without
 * using the reserve or exceeding the limit for repairs. Returns 0 unless the disk is full and its
 * state is DISK_CRITICAL or worse, and also if the disk would be full even without any tables. */
uint64_t disk_pressure_replica_capacity_bytes(const struct host *host);

/* Returns whether the leader should replace the replica on `store`. That is the case if the store
 * receives no entries because its disk is full, and this host's replicas are on average small
 * enough to fit on that disk. Average replica sizes are comparable between hosts, because keys are
 * distributed by hash. */
bool disk_pressure_should_replace(const struct replica *replica, uint64_t store);

/* Returns whether another replica could win an election. That is impossible if a quorum reports
 * that its disks cannot persist votes. */
bool disk_pressure_may_elect(const struct replica *replica);
