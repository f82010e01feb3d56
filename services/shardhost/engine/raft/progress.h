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

/* How the leader paces its appends to the follower. */
enum raft_progress_state {
    /* The leader assumes that the follower's log matches up to `next` - 1. It pipelines appends,
     * and advances `next` as it sends them. */
    RAFT_PROGRESS_REPLICATE,

    /* The leader does not know where the logs diverge. It may send one probe, which does not
     * advance `next`. */
    RAFT_PROGRESS_PROBE,

    /* The leader sends no entries until the follower replies to the probe or requests an append. A
     * new stream begins in this state. */
    RAFT_PROGRESS_PROBE_SENT,
};

/* Where the leader finds the data that the follower needs next. The source is independent of the
 * state, because entries from disk are probed and pipelined like entries from memory. */
enum raft_progress_source {
    RAFT_SOURCE_MEMORY,

    /* The host must read the entries from the log on disk. */
    RAFT_SOURCE_DISK,

    /* The entries are neither in memory nor on disk, so the leader sends none. The source changes
     * when the follower's log matches up to `snapshot_min_index`. */
    RAFT_SOURCE_SNAPSHOT,
};

/* The last reply from the follower's store in the current stream. */
enum raft_progress_reply {
    RAFT_REPLY_NONE,
    RAFT_REPLY_RECEIVED,

    /* The replica does not exist. The leader sends it no more messages until a new stream
     * begins. */
    RAFT_REPLY_NOT_FOUND,
};

struct raft_progress {
    raft_id id;
    uint64_t store;

    /* The number of the current stream to the follower's store. A new stream preserves `match`,
     * `epoch` and the need for a snapshot. */
    uint64_t stream;

    /* The follower has persisted the log up to `match`, and `next` is the next entry to send.
     * Invariant: 0 <= match < next. */
    raft_index match;
    raft_index next;

    /* The fields of the same names in the follower's last reply. */
    raft_index first_unapplied;
    bool replaying;

    /* The lag is measured in rounds (dissertation section 4.2.1). `round_last` is the leader's last
     * entry at `round_ms`, and the round ends when raft_progress_applied reaches that entry. The
     * follower has applied all entries that the leader had at `reached_ms`, which is 0 until the
     * first round has ended. */
    raft_index round_last;
    uint64_t round_ms;
    uint64_t reached_ms;

    /* The index of the entry that preceded the last append. */
    raft_index previous;

    /* The last commit index that was sent to the follower. */
    raft_index sent_commit;

    /* The highest support epoch in the follower's replies during this term. */
    uint64_t epoch;

    enum raft_progress_state state;
    enum raft_progress_source source;
    enum raft_progress_reply last_reply;

    /* The last entry of the outstanding probe, or 0.
     * Invariant: probe_last == 0 unless the state is RAFT_PROGRESS_PROBE_SENT. */
    raft_index probe_last;

    /* If nonzero, the follower needs a snapshot that ends at or after this index. Either the source
     * is RAFT_SOURCE_SNAPSHOT, or the follower's state machine is corrupt, in which case it still
     * accepts entries. */
    raft_index snapshot_min_index;

    /* Set if an append must be sent even if it is empty. This can happen in any state. */
    bool append_requested;

    /* Set if the follower has reported that it cannot accept more entries. Replication is paused,
     * in any state, until the follower requests an append. */
    bool follower_full;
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

/* Returns the last entry that the follower has persisted and that is not part of a backlog. */
raft_index raft_progress_applied(const struct raft_progress *progress);

/* Starts the next round of the lag measurement if the current round has ended. `last` is the
 * leader's last entry. Must be called before the leader's log grows. */
void raft_progress_measure_lag(struct raft_progress *progress, raft_index last, uint64_t now_ms);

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

/* Ends the catch-up from disk if the follower's next entry follows `base`, the base of the leader's
 * in-memory log. */
void raft_progress_finish_catchup(struct raft_progress *progress, raft_index base);

/* Returns whether entries may be sent to the follower now, from memory or from disk. */
static inline bool raft_progress_can_send(const struct raft_progress *progress)
{
    return progress->last_reply != RAFT_REPLY_NOT_FOUND && !progress->follower_full &&
           progress->source != RAFT_SOURCE_SNAPSHOT && progress->state != RAFT_PROGRESS_PROBE_SENT;
}
