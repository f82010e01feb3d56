#include <criterion/criterion.h>

#include "services/shardhost/raft/progress.h"

TestSuite(raft_progress, .timeout = 5);

static struct raft_progress begin(raft_index next)
{
    struct raft_progress progress;
    raft_progress_init(&progress, 2, 102, 1, next);
    return progress;
}

Test(raft_progress, a_new_leader_sends_on_without_waiting_for_the_first_reply)
{
    struct raft_progress progress = begin(5);
    raft_progress_sent(&progress, 4, 1);
    cr_assert(raft_progress_open(&progress));
    raft_progress_sent(&progress, 5, 3);
    cr_assert_eq(progress.next, 9);
    raft_progress_agreed(&progress, 5);
    cr_assert_eq(progress.next, 9);
}

Test(raft_progress, after_a_refusal_one_append_looks_for_the_place_where_the_logs_meet)
{
    struct raft_progress progress = begin(10);
    raft_progress_sent(&progress, 9, 1);
    raft_progress_sent(&progress, 10, 1);
    raft_progress_refused(&progress, 9, 6, 0, false);
    cr_assert_eq(progress.next, 7);
    cr_assert(raft_progress_open(&progress));
    raft_progress_sent(&progress, 6, 5);
    cr_assert_eq(progress.next, 7, "what a probe carries may have to be sent again");
    cr_assert_not(raft_progress_open(&progress));
    raft_progress_refused(&progress, 10, 6, 0, false); /* the second append of before */
    cr_assert_not(raft_progress_open(&progress));
    raft_progress_agreed(&progress, 11);
    cr_assert_eq(progress.next, 12);
    cr_assert(raft_progress_open(&progress));
}

Test(raft_progress, a_reply_from_before_the_refusal_does_not_end_the_search)
{
    struct raft_progress progress = begin(10);
    raft_progress_sent(&progress, 9, 1);
    raft_progress_refused(&progress, 9, 6, 0, false);
    raft_progress_sent(&progress, 6, 5);
    raft_progress_agreed(&progress, 5);
    cr_assert_not(raft_progress_open(&progress));
}

Test(raft_progress, a_new_stream_waits_for_the_follower_and_goes_on_where_it_says)
{
    struct raft_progress progress = begin(5);
    progress.match = 4;
    raft_progress_sent(&progress, 4, 6);
    progress.answered = true;
    raft_progress_restart(&progress, 2);
    cr_assert_eq(progress.next, 5, "L5: what was in flight is lost");
    cr_assert_not(progress.answered);
    cr_assert_not(raft_progress_open(&progress));
    raft_progress_resume(&progress, 7);
    cr_assert(progress.asked);
    cr_assert(raft_progress_open(&progress));
    cr_assert_eq(progress.next, 8);
    raft_progress_restart(&progress, 3);
    raft_progress_resume(&progress, 2);
    cr_assert_eq(progress.next, 5, "the greater of what the leader recorded and what it hears");
}

Test(raft_progress, a_refusal_from_before_the_follower_asked_for_an_append_changes_nothing)
{
    struct raft_progress progress = begin(8);
    raft_progress_sent(&progress, 7, 0);
    raft_progress_resume(&progress, 1);
    raft_progress_refused(&progress, 7, 1, 0, false);
    cr_assert_not(progress.probing, "entries sent in search of the place would be sent twice");
    raft_progress_sent(&progress, 1, 5);
    cr_assert_eq(progress.next, 7);
}

Test(raft_progress, the_oldest_entry_is_tried_before_a_checkpoint)
{
    struct raft_progress progress = begin(30);
    raft_progress_sent(&progress, 29, 1);
    raft_progress_refused(&progress, 29, 3, 20, false);
    cr_assert_not(progress.behind, "S1: the follower may have more than that");
    raft_progress_sent(&progress, 20, 0);
    cr_assert_not(raft_progress_open(&progress));
    struct raft_progress other = progress;
    raft_progress_agreed(&other, 20);
    cr_assert(raft_progress_open(&other));
    cr_assert_eq(other.next, 21);
    raft_progress_refused(&progress, 20, 3, 20, false);
    cr_assert(progress.behind);
    cr_assert_not(raft_progress_open(&progress));
    progress.asked = false;
    raft_progress_refused(&progress, 20, 3, 20, false);
    cr_assert_not(progress.asked, "another refusal of the same changes nothing");
}

Test(raft_progress, a_follower_that_has_what_a_checkpoint_would_bring_may_need_a_later_one)
{
    struct raft_progress progress = begin(30);
    raft_progress_sent(&progress, 20, 0);
    progress.probing = true;
    raft_progress_refused(&progress, 20, 3, 20, false);
    cr_assert_eq(progress.needs, 20);
    raft_progress_sent(&progress, 25, 0); /* meanwhile the log begins later */
    raft_progress_refused(&progress, 25, 20, 25, false);
    cr_assert_eq(progress.needs, 25);
    cr_assert(progress.asked);
}

Test(raft_progress, a_follower_that_has_lost_acknowledged_entries_gets_them_again)
{
    struct raft_progress progress = begin(10);
    progress.match = 9;
    raft_progress_restart(&progress, 2);
    raft_progress_sent(&progress, 9, 0);
    raft_progress_refused(&progress, 9, 6, 0, false);
    cr_assert_eq(progress.next, 7);
    cr_assert_lt(progress.match, 7);
}

/* Appends that only tell the commit index do not fit its log, so they cannot stand in for it. */
Test(raft_progress, a_probe_of_older_entries_that_a_closed_replica_missed_is_sent_again)
{
    struct raft_progress progress;
    raft_progress_init(&progress, 2, 2, 1, 5);
    raft_progress_sent(&progress, 4, 1);
    raft_progress_refused(&progress, 4, 3, 4, true);
    cr_assert(progress.older && raft_progress_open(&progress));
    raft_progress_sent(&progress, 3, 1);
    cr_assert_not(raft_progress_open(&progress));
    raft_progress_refused(&progress, 8, 3, 8, true);
    cr_assert(raft_progress_open(&progress));
    cr_assert_eq(progress.next, 4);
}
