#include "progress.h"

#include "common/base/assert.h"
#include "common/base/units.h"

static void stop_probing(struct raft_progress *progress, raft_index index);

void raft_progress_init(struct raft_progress *progress, raft_id id, uint64_t store, uint64_t stream,
                        raft_index next)
{
    NK_ASSERT(next > 0);
    *progress = (struct raft_progress){.id = id, .store = store, .stream = stream, .next = next};
}

void raft_progress_restart(struct raft_progress *progress, uint64_t stream, raft_index first)
{
    progress->stream = stream;

    /* A `match` of 0 means that the follower's position is unknown, not that its log is empty. A
     * probe at the start of the log would succeed, and the leader would then resend every entry. */
    progress->next = progress->match > 0 ? progress->match + 1 : nk_min_u64(progress->next, first);
    progress->sent_commit = 0;
    progress->state = RAFT_PROGRESS_PROBE_SENT;
    progress->probe_last = 0;
    progress->follower_full = false;
    if (progress->source == RAFT_SOURCE_DISK) {
        progress->source = RAFT_SOURCE_MEMORY;
    }

    /* Forget RAFT_REPLY_NOT_FOUND too, because the follower's store may have restarted and created
     * the replica in the meantime. */
    progress->last_reply = RAFT_REPLY_NONE;
}

void raft_progress_sent(struct raft_progress *progress, raft_index previous, size_t count)
{
    progress->previous = previous;

    /* The next entry is no longer in memory, so this append probes whether the follower has the
     * entry at the base of the log. */
    if (previous >= progress->next) {
        progress->state = RAFT_PROGRESS_PROBE_SENT;
    } else if (progress->state == RAFT_PROGRESS_REPLICATE) {
        progress->next += count;
    } else if (count > 0) {
        progress->state = RAFT_PROGRESS_PROBE_SENT;
        progress->probe_last = previous + count;
    }
}

raft_index raft_progress_applied(const struct raft_progress *progress)
{
    return progress->first_unapplied != 0
               ? nk_min_u64(progress->match, progress->first_unapplied - 1)
               : progress->match;
}

void raft_progress_measure_lag(struct raft_progress *progress, raft_index last, uint64_t now_ms)
{
    raft_index applied = raft_progress_applied(progress);
    if (applied >= progress->round_last) {
        progress->reached_ms = applied >= last ? now_ms : progress->round_ms;
        progress->round_last = last;
        progress->round_ms = now_ms;
    }
}

void raft_progress_matched(struct raft_progress *progress, raft_index index)
{
    bool is_stale = progress->state != RAFT_PROGRESS_REPLICATE && index + 1 < progress->next;
    progress->next = nk_max_u64(progress->next, index + 1);
    if (!is_stale) {
        /* Even if this reply belongs to an earlier append, the follower will accept the outstanding
         * probe. */
        progress->next = nk_max_u64(progress->next, progress->probe_last + 1);
        stop_probing(progress, index);
    }
}

void raft_progress_resume(struct raft_progress *progress, raft_index index)
{
    progress->next = nk_max_u64(progress->match, index) + 1;
    progress->previous = 0;
    progress->probe_last = 0;
    progress->follower_full = false;
    progress->append_requested = true;
    stop_probing(progress, index);
}

/* Stops probing now that the logs match up to `index`, unless the follower still needs a
 * snapshot. */
static void stop_probing(struct raft_progress *progress, raft_index index)
{
    if (progress->source == RAFT_SOURCE_SNAPSHOT && index < progress->snapshot_min_index) {
        return;
    }
    progress->state = RAFT_PROGRESS_REPLICATE;
    progress->probe_last = 0;
    if (progress->source == RAFT_SOURCE_SNAPSHOT) {
        progress->source = RAFT_SOURCE_MEMORY;
        progress->snapshot_min_index = 0;
    }
}

void raft_progress_rejected(struct raft_progress *progress, raft_index rejected_index,
                            raft_index hint, raft_index base, bool can_catch_up)
{
    bool is_stale = progress->state != RAFT_PROGRESS_REPLICATE
                        ? rejected_index != progress->previous
                        : rejected_index <= progress->match ||
                              rejected_index > progress->previous ||
                              progress->source == RAFT_SOURCE_DISK;
    if (progress->source == RAFT_SOURCE_SNAPSHOT && hint >= progress->snapshot_min_index) {
        /* The follower did not need the offered snapshot, but the leader has released more entries
         * since then. */
        progress->snapshot_min_index = base;
        progress->append_requested = true;
    }
    if (progress->source == RAFT_SOURCE_DISK && progress->state == RAFT_PROGRESS_PROBE_SENT &&
        hint >= progress->previous) {
        /* The rejection is for a different append, and the probe may never be acknowledged. The
         * follower may have accepted the probe and lost its leader before replying, or it may have
         * been closed when the probe arrived. Allow a new probe. */
        progress->state = RAFT_PROGRESS_PROBE;
        progress->probe_last = 0;
        return;
    }
    if (progress->source == RAFT_SOURCE_SNAPSHOT || is_stale) {
        /* This is a duplicate rejection of an append that was already in flight. */
        return;
    }
    NK_ASSERT(hint < rejected_index);
    if (rejected_index <= progress->match) {
        /* The follower lost acknowledged entries, because recovery truncated a corrupt tail of its
         * log. */
        progress->match = 0;
    }
    progress->next = nk_max_u64(hint, progress->match) + 1;
    progress->state = RAFT_PROGRESS_PROBE;
    progress->probe_last = 0;
    progress->previous = 0;
    if (rejected_index > base) {
        progress->append_requested = true;
    } else if (can_catch_up) {
        /* Even the oldest entry in memory did not match, so continue with the log on disk. */
        progress->source = RAFT_SOURCE_DISK;
    } else {
        raft_progress_require_snapshot(progress, base);
    }
}

void raft_progress_require_snapshot(struct raft_progress *progress, raft_index base)
{
    progress->source = RAFT_SOURCE_SNAPSHOT;
    progress->snapshot_min_index = base;
    progress->append_requested = true;
}

void raft_progress_finish_catchup(struct raft_progress *progress, raft_index base)
{
    if (progress->source == RAFT_SOURCE_DISK && progress->next > base) {
        progress->source = RAFT_SOURCE_MEMORY;
    }
}
