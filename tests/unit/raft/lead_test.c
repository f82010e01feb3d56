#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_lead, .timeout = 10);

static struct raft_event configure(const struct raft_configuration *wanted)
{
    return (struct raft_event){.type = RAFT_EVENT_CONFIGURE, .u.configuration = wanted};
}

static struct raft_event transfer(raft_id successor)
{
    return (struct raft_event){.type = RAFT_EVENT_TRANSFER, .u.successor = successor};
}

/* ---- Appends ---- */

Test(raft_lead, what_a_turn_proposes_leaves_as_one_append_while_the_disk_works)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    cr_assert_eq(solo.ready.message_count, 0);
    cr_assert(solo_is_due(&solo, 2, true));
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    const struct raft_message *append = solo_append_to(&solo, 2);
    cr_assert_eq(append->index, 1);
    cr_assert_eq(append->index_term, 1);
    cr_assert_eq(append->entry_count, 3);
    cr_assert_eq(append->entries[0].index, 2);
    cr_assert_eq(append->entries[2].payload.size, 10);
    cr_assert_eq(append->commit, 1);
    cr_assert_null(append->first_configuration, "something is committed");
    cr_assert_not(solo_is_due(&solo, 2, true));
    cr_assert(solo_is_due(&solo, 3, true));
    cr_assert_null(solo_append_to(&solo, 2), "nothing is sent twice");
    solo_close(&solo);
}

Test(raft_lead, the_host_bounds_what_is_in_flight)
{
    struct raft_options options = solo_options();
    options.entries_per_append_max = 4;
    struct raft_restore restore = {.configuration = solo_voters(2)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_establish(&solo);
    (void)solo_append_to(&solo, 2);
    cr_assert_eq(solo_propose(&solo, 10, 100), NK_OK);
    struct raft_event event = {.type = RAFT_EVENT_SEND, .u.send = {SOLO_STORE(2), 0}};
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo.ready.message_count, 0);
    event.u.send.bytes_max = 250;
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND, 2)->entry_count, 2);
    event.u.send.bytes_max = 50;
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND, 2)->entry_count, 1);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 4);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 3);
    solo_close(&solo);
}

/* G11 */
Test(raft_lead, followers_are_told_the_commit_index_once_and_then_the_group_is_silent)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert(solo_is_due(&solo, 2, false), "before the next heartbeat");
    const struct raft_message *append = solo_append_to(&solo, 2);
    cr_assert_eq(append->entry_count, 0);
    cr_assert_eq(append->commit, 1);
    (void)solo_append_to(&solo, 3);
    cr_assert_eq(solo.ready.due_count, 0);
    cr_assert_eq(solo.ready.next_tick_ms, UINT64_MAX);
    solo_close(&solo);
}

/* L5 */
Test(raft_lead, a_follower_that_lost_frames_says_where_to_go_on)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    (void)solo_append_to(&solo, 2);
    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY,
                                              .from = 2,
                                              .term = 1,
                                              .index = 1,
                                              .durable = 1,
                                              .epoch = SOLO_EPOCH,
                                              .send_append = true});
    cr_assert(solo_is_due(&solo, 2, true));
    const struct raft_message *append = solo_append_to(&solo, 2);
    cr_assert_eq(append->index, 1);
    cr_assert_eq(append->entry_count, 3);
    solo_close(&solo);
}

/* G10 */
Test(raft_lead, a_follower_without_room_gets_no_entries_until_it_asks)
{
    struct raft_message reply = {.type = RAFT_MESSAGE_APPEND_REPLY,
                                 .from = 2,
                                 .term = 1,
                                 .index = 1,
                                 .durable = 1,
                                 .epoch = SOLO_EPOCH,
                                 .no_room = true};
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_receive(&solo, reply);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    cr_assert_not(solo_is_due(&solo, 2, true));
    solo_acked(&solo, 3, 4);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 0, "only the commit index");
    reply.no_room = false;
    solo_receive(&solo, reply); /* of an append from before */
    cr_assert_null(solo_append_to(&solo, 2));
    reply.send_append = true;
    solo_receive(&solo, reply);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 3);
    solo_close(&solo);
}

/* G10 */
Test(raft_lead, a_replica_that_does_not_exist_gets_nothing_more_in_this_term)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    const struct raft_message *append = solo_append_to(&solo, 3);
    struct raft_message gone;
    cr_assert(raft_answer_absent(append, false, &gone));
    solo_receive(&solo, gone);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    cr_assert_null(solo_append_to(&solo, 3));
    cr_assert_not(solo_is_due(&solo, 3, true) || solo_is_due(&solo, 3, false));
    solo_close(&solo);
}

/* Thesis 3.5 end: one round trip skips a whole term. */
Test(raft_lead, a_refusal_takes_the_leader_back_to_where_the_logs_may_meet)
{
    static const raft_term terms[] = {1, 1, 1, 4, 4, 5, 5, 6, 6};
    static const struct {
        raft_index meeting;
        raft_term meeting_term;
        raft_index previous;
    } cases[] = {
        {8, 6, 8},            /* it only lacks the end */
        {5, 4, 5}, {9, 5, 7}, /* its 8 and 9 are of term 5: the leader's of that term end at 7 */
        {7, 2, 3},            /* terms that the leader does not have */
        {6, 3, 3}, {0, 0, 0}, /* it has nothing */
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct solo solo;
        solo_open_log(&solo, 3, 7, terms, NK_COUNT_OF(terms));
        solo_lead(&solo);
        (void)solo_append_to(&solo, 2);
        solo_refused(&solo, 2, 9, cases[i].meeting, cases[i].meeting_term);
        const struct raft_message *append = solo_append_to(&solo, 2);
        cr_expect_eq(append->index, cases[i].previous, "case %zu", i);
        cr_expect_eq(append->entry_count, 10 - cases[i].previous, "case %zu", i);
        solo_refused(&solo, 2, 9, cases[i].meeting, cases[i].meeting_term);
        cr_expect_not(solo_is_due(&solo, 2, true), "case %zu: it tells nothing new", i);
        solo_close(&solo);
    }
}

/* ---- Commit ---- */

Test(raft_lead, a_majority_commits_without_the_leaders_own_disk)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    solo_acked(&solo, 2, 2);
    cr_assert_eq(solo_status(&solo).commit, 1, "the leader has not persisted it");
    solo_acked(&solo, 3, 2);
    cr_assert_eq(solo_status(&solo).commit, 2);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed(solo.node, SIZE_MAX, &entries), 0, "its log lacks the entry");
    solo_close(&solo);
}

/* Thesis 3.6.2, figure 3.7: entry 2 of term 2 is on a majority and still not committed. */
Test(raft_lead, only_entries_of_its_own_term_are_committed_by_counting)
{
    static const raft_term terms[] = {1, 2};
    struct solo solo;
    solo_open_log(&solo, 5, 3, terms, 2);
    solo_lead(&solo);
    for (raft_id id = 2; id <= 5; id++) {
        solo_supported_by(&solo, id);
        solo_acked(&solo, id, 2);
    }
    cr_assert_eq(solo_status(&solo).commit, 0);
    solo_acked(&solo, 2, 3);
    solo_acked(&solo, 3, 3);
    cr_assert_eq(solo_status(&solo).commit, 3);
    solo_close(&solo);
}

/* G4 */
Test(raft_lead, the_first_commit_of_a_term_needs_the_support_of_a_quorum)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_lead(&solo);
    solo_acked(&solo, 2, 1);
    cr_assert_eq(solo_status(&solo).commit, 0);
    cr_assert_not(solo_status(&solo).established);
    solo_supported_by(&solo, 2);
    cr_assert_eq(solo_status(&solo).commit, 1);
    cr_assert(solo_status(&solo).lease_valid);
    solo_close(&solo);
}

/* ---- The end of a leadership ---- */

static void tick_liveness(struct solo *solo, uint64_t after_ms)
{
    struct liveness_ready ready;
    solo->now_ms += after_ms;
    liveness_tick(solo->liveness, solo->now_ms, false, &ready);
    solo_event_about(solo, RAFT_EVENT_SUPPORT_RECEIVED, 2);
}

/* P9 */
Test(raft_lead, a_leader_without_a_lease_keeps_leading_while_it_hears_a_quorum)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    for (uint64_t number = 1; number <= 20; number++) {
        struct liveness_heartbeat heartbeat = {.number = number, .hears_you = true};
        struct liveness_ready ready;
        liveness_receive_heartbeat(solo.liveness, SOLO_STORE(2), &heartbeat, solo.now_ms, &ready);
        tick_liveness(&solo, SOLO_HEARTBEAT_MS);
    }
    struct raft_status status = solo_status(&solo);
    cr_assert(status.established);
    cr_assert_not(status.lease_valid);
    cr_assert_not(status.confirmed);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    struct raft_read read;
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_OK);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_WOULD_BLOCK);
    solo_close(&solo);
}

/* G5, G7 */
Test(raft_lead, a_leader_that_loses_its_quorum_resigns_and_says_so)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    tick_liveness(&solo, SOLO_LEASE_MS - 1);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    tick_liveness(&solo, 1);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->term, 1);
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 3));
    solo_close(&solo);
}

/* G6 */
Test(raft_lead, a_leader_that_cannot_commit_gives_up)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_lead(&solo);
    cr_assert_eq(solo.ready.next_tick_ms, solo.now_ms + SOLO_TIMEOUT_MAX_MS);
    solo_tick(&solo, SOLO_TIMEOUT_MAX_MS - 1);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    solo_tick(&solo, 1);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2));
    solo_close(&solo);
}

Test(raft_lead, a_newer_term_ends_a_leadership)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_receive(&solo,
                 (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY, .from = 3, .term = 4});
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo.ready.term, 4);
    cr_assert_eq(solo.ready.voted_for, 0);
    cr_assert_neq(solo.ready.persist_id, 0);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->term, 1, "it led in term 1");
    solo_close(&solo);
}

/* G8 */
Test(raft_lead, a_follower_of_a_replica_that_does_not_lead_is_told_so)
{
    struct raft_message reply = {
        .type = RAFT_MESSAGE_APPEND_REPLY, .from = 3, .term = 4, .epoch = SOLO_EPOCH};
    struct solo solo;
    solo_open_log(&solo, 3, 5, NULL, 0);
    solo_receive(&solo, reply);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 3)->term, 4);
    reply.epoch = 0; /* it does not follow: it only tells its term */
    solo_receive(&solo, reply);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_close(&solo);

    struct raft_message answer;
    reply.epoch = SOLO_EPOCH;
    cr_assert(raft_answer_absent(&reply, true, &answer), "also when the replica is not open");
    cr_assert_eq(answer.type, RAFT_MESSAGE_RESIGN);
    cr_assert_eq(answer.to, 3);
    cr_assert_eq(answer.term, 4);
    struct raft_message append = {.type = RAFT_MESSAGE_APPEND, .from = 3, .term = 4};
    cr_assert_not(raft_answer_absent(&append, true, &answer));
}

/* ---- Transfer ---- */

/* C3 */
Test(raft_lead, the_successor_gets_the_rest_of_the_log_first)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    struct raft_event event = transfer(3);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_BUSY, "else it would never end");
    solo_acked(&solo, 3, 3);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 3);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 3)->successor, 3);
    solo_close(&solo);
}

Test(raft_lead, a_transfer_to_a_slow_replica_ends_by_itself)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    struct raft_event event = transfer(3);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    solo.now_ms += SOLO_TIMEOUT_MAX_MS;
    solo_supported_by(&solo, 2);
    solo_tick(&solo, 0);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    solo_close(&solo);
}

Test(raft_lead, only_another_voter_can_be_the_successor)
{
    struct solo solo;
    solo_open(&solo, 3);
    struct raft_event event = transfer(2);
    cr_assert_eq(solo_step(&solo, &event), NK_NOT_LEADER);
    solo_establish(&solo);
    event = transfer(1);
    cr_assert_eq(solo_step(&solo, &event), NK_INVALID);
    event = transfer(9);
    cr_assert_eq(solo_step(&solo, &event), NK_INVALID);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    solo_acked(&solo, 3, 2);
    event = transfer(0);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 3, "it has most of the log");
    solo_close(&solo);
}

/* P7 */
Test(raft_lead, a_leader_whose_tables_are_damaged_hands_over)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_event(&solo, RAFT_EVENT_DAMAGED);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_neq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 0);
    solo_close(&solo);
}

/* ---- Members ---- */

/* C1 */
Test(raft_lead, new_voters_come_in_two_steps_once_they_follow)
{
    struct raft_configuration wanted = solo_voters(4);
    wanted.members[3].after = RAFT_LEARNER;
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    struct raft_event event = configure(&wanted);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(raft_current_configuration(solo.node)->count, 4, "in force at once");
    cr_assert_not_null(solo_append_to(&solo, 4));
    wanted.members[3].after = RAFT_VOTER;
    wanted.members[0].after = RAFT_NO_MEMBER;
    cr_assert_eq(solo_step(&solo, &event), NK_BUSY, "the last change is not committed");
    solo_acked(&solo, 2, 2);
    solo_acked(&solo, 3, 2);
    solo.now_ms += SOLO_LEASE_MS / 2;
    cr_assert_eq(solo_step(&solo, &event), NK_OK, "2 and 3 are a majority of 2, 3 and 4");
    const struct raft_configuration *joint = raft_current_configuration(solo.node);
    cr_assert_eq(joint->members[0].before, RAFT_VOTER);
    cr_assert_eq(joint->members[0].after, RAFT_NO_MEMBER);
    solo_acked(&solo, 2, 3);
    solo_acked(&solo, 3, 3);
    cr_assert_eq(solo_status(&solo).commit, 3);
    cr_assert_eq(solo_status(&solo).last, 4, "the leader ends the joint configuration");
    cr_assert_eq(raft_current_configuration(solo.node)->count, 3);
    solo_acked(&solo, 2, 4);
    solo_acked(&solo, 3, 4);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER, "C2: it is no member any more");
    cr_assert_null(solo_sent(&solo, RAFT_MESSAGE_APPEND, 2));
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 4));
    solo_close(&solo);
}

/* C1 */
Test(raft_lead, voters_that_do_not_follow_yet_are_refused)
{
    struct raft_configuration wanted = solo_voters(3);
    wanted.members[1].id = 4;
    wanted.members[1].store = SOLO_STORE(4);
    wanted.members[2].id = 5;
    wanted.members[2].store = SOLO_STORE(5);
    struct solo solo;
    solo_open(&solo, 3);
    struct raft_event event = configure(&wanted);
    cr_assert_eq(solo_step(&solo, &event), NK_NOT_LEADER);
    solo_establish(&solo);
    cr_assert_eq(solo_step(&solo, &event), NK_BUSY);
    cr_assert_eq(solo_status(&solo).last, 1);
    wanted.count = 0;
    cr_assert_eq(solo_step(&solo, &event), NK_INVALID);
    solo_close(&solo);
}

/* C1 */
Test(raft_lead, a_new_leader_ends_the_joint_configuration_that_it_finds)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.term = 3, .applied = 8, .applied_term = 3};
    restore.configuration = solo_voters(4);
    restore.configuration.members[3].before = RAFT_LEARNER;
    restore.configuration.members[2].after = RAFT_NO_MEMBER;
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_lead(&solo);
    for (raft_id id = 2; id <= 4; id++) {
        solo_supported_by(&solo, id);
        solo_acked(&solo, id, 9);
    }
    cr_assert_eq(solo_status(&solo).last, 10);
    cr_assert_eq(raft_current_configuration(solo.node)->count, 3);
    solo_close(&solo);
}

/* ---- Memory ---- */

Test(raft_lead, applied_entries_stay_for_slower_followers_within_the_budget)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    raft_set_budget(solo.node, (size_t)(64 * NK_KIB), 5 * (RAFT_ENTRY_BYTES + 10));
    for (raft_index last = 2; last <= 20; last++) {
        cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
        solo_persisted(&solo);
        solo_acked(&solo, 2, last);
        solo_apply(&solo);
    }
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 5 * (RAFT_ENTRY_BYTES + 10));
    solo_acked(&solo, 3, 18);
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 2 * (RAFT_ENTRY_BYTES + 10));
    solo_close(&solo);
}

Test(raft_lead, a_follower_that_is_away_for_many_small_entries_needs_a_checkpoint)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.configuration = solo_voters(3)};
    options.retained_entries_max = 3;
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 9, 10), NK_OK);
    solo_persisted(&solo);
    solo_acked(&solo, 2, 10);
    solo_apply(&solo);
    cr_assert(raft_entries_awaited(solo.node));
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 3 * (RAFT_ENTRY_BYTES + 10));
    solo_acked(&solo, 3, 10);
    cr_assert_not(raft_entries_awaited(solo.node));
    solo_close(&solo);
}
