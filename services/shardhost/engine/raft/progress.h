#pragma once

/* The leader's view of one follower's log. A follower is a member, a former member, or a replica
 * that is looking for its leader.
 *
 *   1 ............ match ............ next ............ last
 *      persisted            in flight        not yet sent
 *
 * Within a stream, appends are delivered and acknowledged in order. The leader therefore needs
 * neither a list of the appends in flight nor a retransmission timer. */

#include "types.h"

struct raft_progress {
    raft_id id;
    uint64_t store;

    /* The number of the current stream to the follower's store. All other fields except `match` and
     * `epoch` are valid only for this stream. */
    uint64_t stream;

    /* The follower has persisted the log up to `match`, and `next` is the next entry to send. 0 <=
     * match < next. */
    raft_index match;
    raft_index next;

    /* The index of the entry that preceded the last append. */
    raft_index previous;

    /* The last commit index that was sent to the follower. */
    raft_index sent_commit;

    /* The highest support epoch in the follower's replies during this term. */
    uint64_t epoch;

    /* Set once the follower has replied to an append. */
    bool responded;

    /* Set while the leader does not know where the logs diverge. It then sends one probe at a time
     * and does not advance `next`. `probe_sent` is set while a probe is outstanding. */
    bool probing;
    bool probe_sent;

    /* The last entry of the outstanding probe, or 0. */
    raft_index probe_last;

    /* Set if an append must be sent even if it is empty. */
    bool append_requested;

    /* Set if the follower has reported that it cannot accept more entries. Replication is paused
     * until the follower requests an append. */
    bool follower_full;

    /* Set if the follower needs entries that must be read from the log on disk. */
    bool catching_up;

    /* Set if the entries that the follower needs are neither in memory nor on disk. */
    bool log_unavailable;

    /* If nonzero, the follower needs a snapshot that ends at or after this index. Either
     * `log_unavailable` is set, or the follower's state machine is corrupt, in which case it still
     * accepts entries. */
    raft_index snapshot_min_index;

    /* Set if the follower's store has reported that the replica does not exist. The leader sends no
     * more messages to the replica until a new stream begins. */
    bool not_found;
};

/* Initializes the progress on the assumption that the follower has all entries before `next`, the
 * leader's first entry. */
void raft_progress_init(struct raft_progress *progress, raft_id id, uint64_t store, uint64_t stream,
                        raft_index next);

/* Resets the progress for a new stream, treating all appends in flight as lost. Replication pauses
 * until the follower replies or requests an append. `first` is the first entry of the leader's
 * term. */
void raft_progress_restart(struct raft_progress *progress, uint64_t stream, raft_index first);

/* Records that an append with `count` entries following index `previous` was sent. */
void raft_progress_sent(struct raft_progress *progress, raft_index previous, size_t count);

/* Records that the follower's log matches up to `index`. */
void raft_progress_matched(struct raft_progress *progress, raft_index index);

/* Handles a follower's request for an append. Replication resumes after `index` or `match`,
 * whichever is higher, regardless of any appends in flight. */
void raft_progress_resume(struct raft_progress *progress, raft_index index);

/* Handles the rejection of an append whose preceding entry was `rejected_index`. `hint` is the last
 * entry that could match, and `base` is the base of the leader's in-memory log. `can_catch_up` is
 * true if the host may have earlier entries on disk. */
void raft_progress_rejected(struct raft_progress *progress, raft_index rejected_index,
                            raft_index hint, raft_index base, bool can_catch_up);

/* Records that the follower needs a snapshot, because its missing entries are neither in memory nor
 * on disk. */
void raft_progress_require_snapshot(struct raft_progress *progress, raft_index base);

/* Returns whether entries may be sent to the follower now, from memory or from disk. */
static inline bool raft_progress_can_send(const struct raft_progress *progress)
{
    return !progress->not_found && !progress->follower_full && !progress->log_unavailable &&
           !(progress->probing && progress->probe_sent);
}
