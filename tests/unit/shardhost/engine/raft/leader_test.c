#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_leader, .timeout = 10);

static struct raft_event configure(const struct raft_configuration *wanted)
{
    return (struct raft_event){.type = RAFT_EVENT_CONFIGURE, .u.configuration = wanted};
}

static struct raft_event transfer(raft_id successor)
{
    return (struct raft_event){.type = RAFT_EVENT_TRANSFER_LEADERSHIP, .u.successor = successor};
}

/* ---- Appends ---- */

Test(raft_leader, batches_proposals_into_one_append_before_persisting)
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
    cr_assert_null(append->first_configuration,
                   "the initial configuration is omitted after the first commit");
    cr_assert_not(solo_is_due(&solo, 2, true));
    cr_assert(solo_is_due(&solo, 3, true));
    cr_assert_null(solo_append_to(&solo, 2), "entries must not be sent twice");
    solo_close(&solo);
}

static uint64_t lag_ms_of(const struct solo *solo, raft_id id)
{
    uint64_t lag_ms;
    return raft_lag(solo->node, id, solo->now_ms, &lag_ms) ? lag_ms : UINT64_MAX;
}

Test(raft_leader, lag_is_measured_in_time_instead_of_entries)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_lead(&solo);
    cr_expect_eq(lag_ms_of(&solo, 2), UINT64_MAX);
    solo_close(&solo);

    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_tick(&solo, 50);
    cr_expect_eq(lag_ms_of(&solo, 1), 0);
    cr_expect_eq(lag_ms_of(&solo, 3), 0, "idle time is not lag");

    /* Replica 2 is always 20 ms behind, and replica 3 has stopped responding. */
    for (size_t i = 0; i < 10; i++) {
        raft_index previous_last = solo_status(&solo).last;
        cr_assert_eq(solo_propose(&solo, 8, 1), NK_OK);
        solo_acked(&solo, 2, previous_last);
        solo_tick(&solo, 20);
        cr_expect_leq(lag_ms_of(&solo, 2), 60);
    }
    cr_expect_eq(lag_ms_of(&solo, 3), 200);
    solo_close(&solo);
}

Test(raft_leader, append_respects_size_limits)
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

Test(raft_leader, sends_commit_index_once_and_then_goes_idle)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert(solo_is_due(&solo, 2, false), "the append must be due before the next heartbeat");
    const struct raft_message *append = solo_append_to(&solo, 2);
    cr_assert_eq(append->entry_count, 0);
    cr_assert_eq(append->commit, 1);
    (void)solo_append_to(&solo, 3);
    cr_assert_eq(solo.ready.pending_append_count, 0);
    cr_assert_eq(solo.ready.next_tick_ms, UINT64_MAX);
    solo_close(&solo);
}

Test(raft_leader, resends_from_index_requested_by_follower)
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

Test(raft_leader, pauses_full_follower_until_it_requests_append)
{
    struct raft_message reply = {.type = RAFT_MESSAGE_APPEND_REPLY,
                                 .from = 2,
                                 .term = 1,
                                 .index = 1,
                                 .durable = 1,
                                 .epoch = SOLO_EPOCH,
                                 .follower_full = true};
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_receive(&solo, reply);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    cr_assert_not(solo_is_due(&solo, 2, true));
    solo_acked(&solo, 3, 4);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 0,
                 "the append must carry only the commit index");
    reply.follower_full = false;

    /* A delayed reply to an earlier append does not resume replication. */
    solo_receive(&solo, reply);
    cr_assert_null(solo_append_to(&solo, 2));
    reply.send_append = true;
    solo_receive(&solo, reply);
    cr_assert_eq(solo_append_to(&solo, 2)->entry_count, 3);
    solo_close(&solo);
}

Test(raft_leader, stops_sending_to_missing_replica)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    const struct raft_message *append = solo_append_to(&solo, 3);
    struct raft_message not_found_reply;
    cr_assert(raft_reply_for_absent_replica(append, false, &not_found_reply));
    solo_receive(&solo, not_found_reply);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    cr_assert_null(solo_append_to(&solo, 3));
    cr_assert_not(solo_is_due(&solo, 3, true) || solo_is_due(&solo, 3, false));
    solo_close(&solo);
}

/* Each round trip skips at least one term (dissertation section 3.5). */
Test(raft_leader, rejection_moves_next_index_to_hint)
{
    static const raft_term terms[] = {1, 1, 1, 4, 4, 5, 5, 6, 6};
    static const struct {
        raft_index hint;
        raft_term hint_term;
        raft_index previous;
    } cases[] = {
        /* The follower only lacks the last entry. */
        {8, 6, 8},
        /* In the second case, the follower's entries 8 and 9 have term 5, but the leader's entries
         * of that term end at index 7. */
        {5, 4, 5},
        {9, 5, 7},
        /* The follower has terms that the leader does not have. */
        {7, 2, 3},
        /* In the last case, the follower's log is empty. */
        {6, 3, 3},
        {0, 0, 0},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct solo solo;
        solo_open_log(&solo, 3, 7, terms, NK_COUNT_OF(terms));
        solo_lead(&solo);
        (void)solo_append_to(&solo, 2);
        solo_rejected(&solo, 2, 9, cases[i].hint, cases[i].hint_term);
        const struct raft_message *append = solo_append_to(&solo, 2);
        cr_expect_eq(append->index, cases[i].previous, "case %zu", i);
        cr_expect_eq(append->entry_count, 10 - cases[i].previous, "case %zu", i);
        solo_rejected(&solo, 2, 9, cases[i].hint, cases[i].hint_term);
        cr_expect_not(solo_is_due(&solo, 2, true),
                      "case %zu: a duplicate rejection must be ignored", i);
        solo_close(&solo);
    }
}

/* ---- Commit ---- */

Test(raft_leader, majority_commits_without_leaders_disk)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_OK);
    solo_acked(&solo, 2, 2);
    cr_assert_eq(solo_status(&solo).commit, 1, "the leader has not persisted the entry");
    solo_acked(&solo, 3, 2);
    cr_assert_eq(solo_status(&solo).commit, 2);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed_entries(solo.node, SIZE_MAX, &entries), 0,
                 "the entry is not locally persisted");
    solo_close(&solo);
}

/* Entry 2, from an earlier term, is stored on a majority but must not be committed on its own
 * (dissertation section 3.6.2). */
Test(raft_leader, commits_only_current_term_entries_by_counting)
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

Test(raft_leader, first_commit_requires_quorum_support)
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

/* ---- Stepping down ---- */

static void tick_liveness(struct solo *solo, uint64_t after_ms)
{
    struct liveness_ready ready;
    solo->now_ms += after_ms;
    liveness_tick(solo->liveness, solo->now_ms, false, &ready);
    solo_store_event(solo, RAFT_EVENT_SUPPORT_RECEIVED, 2);
}

Test(raft_leader, keeps_leading_without_lease_while_heartbeats_arrive)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    for (uint64_t number = 1; number <= 20; number++) {
        struct liveness_heartbeat heartbeat = {.number = number, .receives_from_peer = true};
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

Test(raft_leader, resigns_after_losing_quorum_support)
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

Test(raft_leader, resigns_if_not_established_in_time)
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

Test(raft_leader, steps_down_on_higher_term)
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
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->term, 1,
                 "the resignation must carry the old term");
    solo_close(&solo);
}

Test(raft_leader, non_leader_responds_to_follower_with_resignation)
{
    struct raft_message reply = {
        .type = RAFT_MESSAGE_APPEND_REPLY, .from = 3, .term = 4, .epoch = SOLO_EPOCH};
    struct solo solo;
    solo_open_log(&solo, 3, 5, NULL, 0);
    solo_receive(&solo, reply);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 3)->term, 4);

    /* A reply with epoch 0 only reports the sender's term, so no RESIGN message is sent in
     * response. */
    reply.epoch = 0;
    solo_receive(&solo, reply);
    cr_assert_eq(solo.ready.message_count, 0);
    solo_close(&solo);

    struct raft_message response;
    reply.epoch = SOLO_EPOCH;
    cr_assert(raft_reply_for_absent_replica(&reply, true, &response),
              "a closed replica must resign too");
    cr_assert_eq(response.type, RAFT_MESSAGE_RESIGN);
    cr_assert_eq(response.to, 3);
    cr_assert_eq(response.term, 4);
    struct raft_message append = {.type = RAFT_MESSAGE_APPEND, .from = 3, .term = 4};
    cr_assert_not(raft_reply_for_absent_replica(&append, true, &response));
}

/* ---- Leadership transfer ---- */

Test(raft_leader, transfer_waits_for_successor_to_catch_up)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    struct raft_event event = transfer(3);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    cr_assert_eq(solo_propose(&solo, 1, 10), NK_BUSY,
                 "proposals must be rejected during a transfer");
    solo_acked(&solo, 3, 3);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 3);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 3)->successor, 3);
    solo_close(&solo);
}

Test(raft_leader, transfer_to_slow_replica_times_out)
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

Test(raft_leader, successor_must_be_another_voter)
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
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 3,
                 "the most up-to-date voter must be chosen");
    solo_close(&solo);
}

Test(raft_leader, corrupt_leader_transfers_leadership)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    solo_event(&solo, RAFT_EVENT_CORRUPTED);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    cr_assert_neq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 0);
    solo_close(&solo);
}

/* ---- Membership changes ---- */

Test(raft_leader, changes_voters_through_joint_consensus)
{
    struct raft_configuration wanted = solo_voters(4);
    wanted.members[3].after = RAFT_LEARNER;
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    struct raft_event event = configure(&wanted);
    cr_assert_eq(solo_step(&solo, &event), NK_OK);
    cr_assert_eq(raft_current_configuration(solo.node)->count, 4,
                 "the change must take effect immediately");
    cr_assert_not_null(solo_append_to(&solo, 4));
    wanted.members[3].after = RAFT_VOTER;
    wanted.members[0].after = RAFT_NO_MEMBER;
    cr_assert_eq(solo_step(&solo, &event), NK_BUSY, "the previous change is not committed");
    solo_acked(&solo, 2, 2);
    solo_acked(&solo, 3, 2);
    solo.now_ms += SOLO_LEASE_MS / 2;
    cr_assert_eq(solo_step(&solo, &event), NK_OK,
                 "replicas 2 and 3 are a majority of the new voters");
    const struct raft_configuration *joint = raft_current_configuration(solo.node);
    cr_assert_eq(joint->members[0].before, RAFT_VOTER);
    cr_assert_eq(joint->members[0].after, RAFT_NO_MEMBER);
    solo_acked(&solo, 2, 3);
    solo_acked(&solo, 3, 3);
    cr_assert_eq(solo_status(&solo).commit, 3);
    cr_assert_eq(solo_status(&solo).last, 4, "the leader must append the final configuration");
    cr_assert_eq(raft_current_configuration(solo.node)->count, 3);
    solo_acked(&solo, 2, 4);
    solo_acked(&solo, 3, 4);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER, "a removed leader must step down");
    cr_assert_null(solo_sent(&solo, RAFT_MESSAGE_APPEND, 2));
    cr_assert_not_null(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 4));
    solo_close(&solo);
}

/* A follower that is not in the attached configuration destroys its replica. */
Test(raft_leader, sends_its_configuration_only_after_it_is_established)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_lead(&solo);
    cr_expect_null(solo_append_to(&solo, 3)->members);
    solo_supported_by(&solo, 2);
    solo_acked(&solo, 2, 1);
    cr_assert_eq(solo_status(&solo).commit, 1);
    cr_expect_not_null(solo_append_to(&solo, 3)->members);
    solo_close(&solo);
}

Test(raft_leader, rejects_voters_that_do_not_support_leader)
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

Test(raft_leader, new_leader_leaves_inherited_joint_configuration)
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

/* ---- Releasing entries ---- */

Test(raft_leader, retains_applied_entries_within_byte_budget)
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

Test(raft_leader, retains_applied_entries_within_entry_limit)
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
    cr_assert(raft_has_lagging_follower(solo.node));
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 3 * (RAFT_ENTRY_BYTES + 10));
    solo_acked(&solo, 3, 10);
    cr_assert_not(raft_has_lagging_follower(solo.node));
    solo_close(&solo);
}

Test(raft_leader, commit_announcement_needs_no_reply_and_reports_the_slowest_replica)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    raft_index last = solo_status(&solo).last;
    cr_assert_eq(solo_propose(&solo, 1, 1), NK_OK);
    solo_persisted(&solo);
    cr_assert_not(solo_append_to(&solo, 2)->reply_optional);
    solo_acked(&solo, 2, last + 1);
    const struct raft_message *append = solo_append_to(&solo, 2);
    cr_assert(append->reply_optional);
    cr_assert_eq(append->commit, last + 1);
    cr_assert_eq(append->replicated, last);
    solo_close(&solo);
}

/* Elects the replica with four entries from an earlier term, and then begins a new stream to
 * replica 3, which has not replied yet. */
static void lead_before_follower_connects(struct solo *solo)
{
    solo_open_log(solo, 3, 1, (raft_term[]){1, 1, 1, 1}, 4);
    solo_lead(solo);
    (void)solo_append_to(solo, 3);
    struct liveness_header header = {.from = SOLO_STORE(3),
                                     .to = SOLO_STORE(1),
                                     .from_incarnation = 1,
                                     .to_incarnation = 1,
                                     .stream = 100,
                                     .number = 1};
    struct liveness_ready ready;
    cr_assert(liveness_receive(solo->liveness, &header, solo->now_ms, &ready));
    solo_store_event(solo, RAFT_EVENT_STREAM_BEGAN, 3);
}

Test(raft_leader, does_not_resend_the_log_to_a_follower_that_connects_late)
{
    struct solo solo;
    lead_before_follower_connects(&solo);
    solo_acked(&solo, 3, solo_append_to(&solo, 3)->index);
    const struct raft_message *append = solo_append_to(&solo, 3);
    cr_assert_eq(append->entry_count, 1);
    cr_assert_eq(append->index, 4);
    solo_close(&solo);
}

Test(raft_leader, sends_only_the_missing_entries_to_a_follower_that_connects_late)
{
    struct solo solo;
    lead_before_follower_connects(&solo);
    cr_assert_eq(solo_append_to(&solo, 3)->index, 4);
    solo_rejected(&solo, 3, 4, 2, 1);
    const struct raft_message *append = solo_append_to(&solo, 3);
    cr_assert_eq(append->index, 2);
    cr_assert_eq(append->entry_count, 3);
    solo_close(&solo);
}

/* Delivers a reply of replica 2, which has persisted the whole log. */
static void report_backlog(struct solo *solo, raft_index first_unapplied, bool replaying)
{
    struct raft_status status = solo_status(solo);
    solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY,
                                             .from = 2,
                                             .term = status.term,
                                             .epoch = SOLO_EPOCH,
                                             .index = status.last,
                                             .durable = status.last,
                                             .first_unapplied = first_unapplied,
                                             .replaying = replaying});
}

Test(raft_leader, a_follower_with_a_backlog_lags_and_is_not_the_successor)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 1), NK_OK);
    solo_persisted(&solo);
    raft_index last = solo_status(&solo).last;
    solo_acked(&solo, 3, last);
    report_backlog(&solo, last, false);
    cr_expect_eq(raft_match(solo.node, 2), last);
    cr_expect_eq(raft_applied(solo.node, 2), last - 1);
    cr_expect_eq(raft_applied(solo.node, 1), last - 2, "the leader has a backlog too");
    uint64_t lag_ms;
    cr_assert(raft_lag(solo.node, 2, solo.now_ms + 100, &lag_ms));
    cr_expect_geq(lag_ms, 100);
    cr_assert(raft_lag(solo.node, 3, solo.now_ms + 100, &lag_ms));
    cr_expect_eq(lag_ms, 0);
    solo_event(&solo, RAFT_EVENT_TRANSFER_LEADERSHIP);
    cr_expect_eq(solo_sent(&solo, RAFT_MESSAGE_RESIGN, 2)->successor, 3);
    solo_close(&solo);
}

Test(raft_leader, a_follower_that_replays_its_log_is_not_caught_up)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    for (int replaying = 1; replaying >= 0; replaying--) {
        report_backlog(&solo, replaying ? 1 : 0, replaying);
        uint64_t lag_ms;
        cr_expect_eq(raft_lag(solo.node, 2, solo.now_ms, &lag_ms), !replaying);
        cr_expect_eq(raft_is_replicating(solo.node, 2), !replaying);
    }
    solo_close(&solo);
}
