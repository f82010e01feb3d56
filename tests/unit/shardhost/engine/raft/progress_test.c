#include <criterion/criterion.h>

#include "services/shardhost/engine/raft/progress.h"

TestSuite(raft_progress, .timeout = 5);

static struct raft_progress new_progress(raft_index next)
{
    struct raft_progress progress;
    raft_progress_init(&progress, 2, 102, 1, next);
    return progress;
}

Test(raft_progress, pipelines_appends_before_first_reply)
{
    struct raft_progress progress = new_progress(5);
    raft_progress_sent(&progress, 4, 1);
    cr_assert(raft_progress_can_send(&progress));
    raft_progress_sent(&progress, 5, 3);
    cr_assert_eq(progress.next, 9);
    raft_progress_matched(&progress, 5);
    cr_assert_eq(progress.next, 9);
}

Test(raft_progress, sends_one_probe_after_rejection)
{
    struct raft_progress progress = new_progress(10);
    raft_progress_sent(&progress, 9, 1);
    raft_progress_sent(&progress, 10, 1);
    raft_progress_rejected(&progress, 9, 6, 0, false);
    cr_assert_eq(progress.next, 7);
    cr_assert(raft_progress_can_send(&progress));
    raft_progress_sent(&progress, 6, 5);
    cr_assert_eq(progress.next, 7, "a probe must not advance the next index");
    cr_assert_not(raft_progress_can_send(&progress));

    /* The second append, which was sent before the probe, is rejected too. */
    raft_progress_rejected(&progress, 10, 6, 0, false);
    cr_assert_not(raft_progress_can_send(&progress));
    raft_progress_matched(&progress, 11);
    cr_assert_eq(progress.next, 12);
    cr_assert(raft_progress_can_send(&progress));
}

Test(raft_progress, stale_reply_does_not_end_probing)
{
    struct raft_progress progress = new_progress(10);
    raft_progress_sent(&progress, 9, 1);
    raft_progress_rejected(&progress, 9, 6, 0, false);
    raft_progress_sent(&progress, 6, 5);
    raft_progress_matched(&progress, 5);
    cr_assert_not(raft_progress_can_send(&progress));
}

Test(raft_progress, new_stream_pauses_until_follower_requests_append)
{
    struct raft_progress progress = new_progress(5);
    progress.match = 4;
    raft_progress_sent(&progress, 4, 6);
    progress.last_reply = RAFT_REPLY_RECEIVED;
    raft_progress_restart(&progress, 2, 1);
    cr_assert_eq(progress.next, 5, "appends in flight must be treated as lost");
    cr_assert_eq(progress.last_reply, RAFT_REPLY_NONE);
    cr_assert_not(raft_progress_can_send(&progress));
    raft_progress_resume(&progress, 7);
    cr_assert(progress.append_requested);
    cr_assert(raft_progress_can_send(&progress));
    cr_assert_eq(progress.next, 8);
    raft_progress_restart(&progress, 3, 1);
    raft_progress_resume(&progress, 2);
    cr_assert_eq(progress.next, 5, "the next index must not fall below the match index");
}

Test(raft_progress, ignores_rejection_from_before_append_request)
{
    struct raft_progress progress = new_progress(8);
    raft_progress_sent(&progress, 7, 0);
    raft_progress_resume(&progress, 1);
    raft_progress_rejected(&progress, 7, 1, 0, false);
    cr_assert_eq(progress.state, RAFT_PROGRESS_REPLICATE, "probing would send the entries twice");
    raft_progress_sent(&progress, 1, 5);
    cr_assert_eq(progress.next, 7);
}

Test(raft_progress, probes_oldest_entry_before_snapshot)
{
    struct raft_progress progress = new_progress(30);
    raft_progress_sent(&progress, 29, 1);
    raft_progress_rejected(&progress, 29, 3, 20, false);
    cr_assert_eq(progress.source, RAFT_SOURCE_MEMORY,
                 "the follower may have more entries than the hint suggests");
    raft_progress_sent(&progress, 20, 0);
    cr_assert_not(raft_progress_can_send(&progress));
    struct raft_progress other = progress;
    raft_progress_matched(&other, 20);
    cr_assert(raft_progress_can_send(&other));
    cr_assert_eq(other.next, 21);
    raft_progress_rejected(&progress, 20, 3, 20, false);
    cr_assert_eq(progress.source, RAFT_SOURCE_SNAPSHOT);
    cr_assert_not(raft_progress_can_send(&progress));
    progress.append_requested = false;
    raft_progress_rejected(&progress, 20, 3, 20, false);
    cr_assert_not(progress.append_requested, "a duplicate rejection must be ignored");
}

Test(raft_progress, raises_snapshot_index_when_log_base_advances)
{
    struct raft_progress progress = new_progress(30);
    raft_progress_sent(&progress, 20, 0);
    progress.state = RAFT_PROGRESS_PROBE;
    raft_progress_rejected(&progress, 20, 3, 20, false);
    cr_assert_eq(progress.snapshot_min_index, 20);

    /* The leader has released more entries in the meantime. */
    raft_progress_sent(&progress, 25, 0);
    raft_progress_rejected(&progress, 25, 20, 25, false);
    cr_assert_eq(progress.snapshot_min_index, 25);
    cr_assert(progress.append_requested);
}

Test(raft_progress, resends_acknowledged_entries_that_follower_lost)
{
    struct raft_progress progress = new_progress(10);
    progress.match = 9;
    raft_progress_restart(&progress, 2, 1);
    raft_progress_sent(&progress, 9, 0);
    raft_progress_rejected(&progress, 9, 6, 0, false);
    cr_assert_eq(progress.next, 7);
    cr_assert_lt(progress.match, 7);
}

/* Appends that only carry the commit index do not match the follower's log, so they cannot replace
 * the lost probe. */
Test(raft_progress, resends_catchup_probe_that_closed_replica_missed)
{
    struct raft_progress progress;
    raft_progress_init(&progress, 2, 2, 1, 5);
    raft_progress_sent(&progress, 4, 1);
    raft_progress_rejected(&progress, 4, 3, 4, true);
    cr_assert(progress.source == RAFT_SOURCE_DISK && raft_progress_can_send(&progress));
    raft_progress_sent(&progress, 3, 1);
    cr_assert_not(raft_progress_can_send(&progress));
    raft_progress_rejected(&progress, 8, 3, 8, true);
    cr_assert(raft_progress_can_send(&progress));
    cr_assert_eq(progress.next, 4);
}
