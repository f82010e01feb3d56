#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_follower, .timeout = 10);

static const struct raft_message *reply_to(const struct solo *solo, raft_id id)
{
    const struct raft_message *reply = solo_sent(solo, RAFT_MESSAGE_APPEND_REPLY, id);
    cr_assert_not_null(reply);
    return reply;
}

Test(raft_follower, acknowledges_entries_after_persisting)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 3, 1);
    cr_assert_eq(solo.ready.message_count, 0);
    cr_assert_eq(solo.ready.entry_count, 3);
    uint64_t epoch = liveness_give_support(solo.liveness, SOLO_STORE(2), solo.now_ms);
    solo_persisted(&solo);
    const struct raft_message *reply = reply_to(&solo, 2);
    cr_assert_eq(reply->index, 3);
    cr_assert_eq(reply->durable, 3);
    cr_assert_eq(reply->epoch, epoch);
    solo_close(&solo);
}

static void apply_up_to(struct solo *solo, raft_index index)
{
    struct raft_event applied = {.type = RAFT_EVENT_APPLIED, .u.applied = index};
    cr_assert_eq(solo_step(solo, &applied), NK_OK);
}

/* Announces a commit index as replica 2 does to an idle follower that has the entries up to 4. */
static void receive_idle_commit(struct solo *solo, raft_index commit)
{
    solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND,
                                             .from = 2,
                                             .term = 1,
                                             .index = 4,
                                             .index_term = 1,
                                             .commit = commit,
                                             .reply_optional = true});
    cr_assert_eq(solo->ready.message_count, 0);
}

Test(raft_follower, reports_a_backlog_but_not_entries_that_it_applies_at_once)
{
    static const raft_term terms[] = {1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 4, 0);
    solo_persisted(&solo);
    cr_expect_eq(reply_to(&solo, 2)->first_unapplied, 0);
    receive_idle_commit(&solo, 1);
    apply_up_to(&solo, 1);
    cr_expect_eq(solo.ready.message_count, 0);

    receive_idle_commit(&solo, 4);
    solo_tick(&solo, 1);
    cr_expect_eq(reply_to(&solo, 2)->first_unapplied, 2);
    solo_tick(&solo, 1);
    cr_expect_eq(solo.ready.message_count, 0);
    apply_up_to(&solo, 3);
    cr_expect_eq(reply_to(&solo, 2)->first_unapplied, 4);
    cr_expect_not(reply_to(&solo, 2)->replaying);
    apply_up_to(&solo, 4);
    cr_expect_eq(reply_to(&solo, 2)->first_unapplied, 0);
    solo_close(&solo);
}

Test(raft_follower, reports_the_replay_of_its_log)
{
    static const raft_term terms[] = {1, 1};
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 2);
    solo_append(&solo, 2, 1, 2, 1, NULL, 0, 2);
    cr_expect(reply_to(&solo, 2)->replaying);
    apply_up_to(&solo, 2);
    cr_expect_not(reply_to(&solo, 2)->replaying);
    solo_close(&solo);
}

Test(raft_follower, campaigns_after_the_other_voters_if_it_has_a_backlog)
{
    static const raft_term terms[] = {1, 1};
    for (raft_index applied = 1; applied <= 2; applied++) {
        struct solo solo;
        solo_open(&solo, 3);
        solo_append(&solo, 2, 1, 0, 0, terms, 2, 2);
        solo_persisted(&solo);
        apply_up_to(&solo, applied);
        solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 2);
        uint64_t round_end_ms = solo.now_ms + SOLO_TIMEOUT_MAX_MS - SOLO_TIMEOUT_MIN_MS;
        cr_expect_eq(solo.ready.next_tick_ms > round_end_ms, applied < 2);
        solo_close(&solo);
    }
}

Test(raft_follower, duplicate_append_is_acknowledged_with_durable_index)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 1, 0);
    solo_persisted(&solo);
    solo_append(&solo, 2, 1, 1, 1, terms, 2, 0);
    struct raft_event persisted = {.type = RAFT_EVENT_PERSISTED,
                                   .u.persist_id = solo.ready.persist_id};
    solo_append(&solo, 2, 1, 3, 1, NULL, 0, 0);
    cr_assert_eq(reply_to(&solo, 2)->index, 3);
    cr_assert_eq(reply_to(&solo, 2)->durable, 1);
    cr_assert_eq(solo.ready.persist_id, 0);

    /* Repeat the append while its entries are still being synced. */
    solo_append(&solo, 2, 1, 1, 1, terms, 2, 0);
    cr_assert_eq(reply_to(&solo, 2)->durable, 1);
    cr_assert_eq(solo_step(&solo, &persisted), NK_OK);
    cr_assert_eq(reply_to(&solo, 2)->durable, 3);
    solo_close(&solo);
}

/* See dissertation section 3.5. */
Test(raft_follower, replaces_conflicting_entries)
{
    static const raft_term old_terms[] = {1, 1, 2, 2};
    static const raft_term new_terms[] = {1, 3};
    struct solo solo;
    solo_open_log(&solo, 3, 2, old_terms, 4);
    solo_append(&solo, 2, 3, 1, 1, new_terms, 2, 0);
    cr_assert_eq(solo.ready.entry_count, 1, "entry 2 is already in the log");
    cr_assert_eq(solo.ready.entries[0].index, 3);
    cr_assert_eq(solo.ready.entries[0].term, 3);
    cr_assert_eq(solo_status(&solo).last, 3);
    cr_assert_eq(solo_status(&solo).persisted, 2);
    solo_persisted(&solo);
    cr_assert_eq(reply_to(&solo, 2)->durable, 3);
    solo_close(&solo);
}

Test(raft_follower, delayed_append_does_not_truncate_log)
{
    static const raft_term terms[] = {1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 4, 0);
    solo_append(&solo, 2, 1, 0, 0, terms, 2, 0);
    cr_assert_eq(solo_status(&solo).last, 4);
    solo_close(&solo);
}

Test(raft_follower, commits_only_matching_entries)
{
    static const raft_term old_terms[] = {1, 1, 2, 2};
    struct solo solo;
    solo_open_log(&solo, 3, 2, old_terms, 4);
    solo_append(&solo, 2, 3, 2, 1, NULL, 0, 9);
    cr_assert_eq(solo_status(&solo).commit, 2, "entries 3 and 4 are not known to match");
    solo_close(&solo);
}

Test(raft_follower, rejection_hints_at_last_possible_match)
{
    static const raft_term terms[] = {1, 1, 4, 4, 4, 6};
    static const struct {
        raft_index previous;
        raft_term previous_term;
        raft_index hint;
        raft_term hint_term;
    } cases[] = {
        /* The follower's log is too short. */
        {9, 7, 6, 6},
        /* Entry 6 has a higher term than the leader's entry, but entry 5 could match. */
        {6, 5, 5, 4},
        {5, 3, 2, 1},
        {3, 2, 2, 1},
        /* The leader's entry has a higher term, but earlier entries of term 4 could match. */
        {4, 5, 3, 4},
        {2, 3, 1, 1},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct solo solo;
        solo_open_log(&solo, 3, 8, terms, NK_COUNT_OF(terms));
        solo_append(&solo, 2, 8, cases[i].previous, cases[i].previous_term, NULL, 0, 0);
        const struct raft_message *reply = reply_to(&solo, 2);
        cr_expect_eq(reply->rejected_index, cases[i].previous, "case %zu", i);
        cr_expect_eq(reply->index, cases[i].hint, "case %zu", i);
        cr_expect_eq(reply->index_term, cases[i].hint_term, "case %zu", i);
        cr_expect_eq(reply->durable, 0, "case %zu", i);
        solo_close(&solo);
    }
}

Test(raft_follower, accepts_append_that_starts_below_applied_index)
{
    static const raft_term terms[] = {2, 2, 3, 3};
    struct raft_options options = solo_options();
    struct raft_restore restore = {
        .term = 3, .applied = 10, .applied_term = 2, .configuration = solo_voters(3)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    solo_append(&solo, 2, 3, 8, 2, terms, 4, 0);
    cr_assert_eq(solo_status(&solo).last, 12);
    cr_assert_eq(solo.ready.entries[0].index, 11);
    solo_append(&solo, 2, 3, 4, 1, terms, 2, 0);
    cr_assert_eq(reply_to(&solo, 2)->rejected_index, 0,
                 "all entries of the append are already applied");
    solo_close(&solo);
}

Test(raft_follower, full_follower_pauses_leader_until_entries_are_applied)
{
    static const raft_term terms[] = {1, 1, 1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    raft_set_budget(solo.node, 4 * RAFT_ENTRY_BYTES, 0);
    solo_append(&solo, 2, 1, 0, 0, terms, 6, 6);
    solo_persisted(&solo);
    solo_append(&solo, 2, 1, 6, 1, terms, 6, 9);
    cr_assert_eq(solo_status(&solo).last, 6);
    cr_assert(reply_to(&solo, 2)->follower_full);
    cr_assert_eq(reply_to(&solo, 2)->index, 6);
    solo_apply(&solo);
    cr_assert(reply_to(&solo, 2)->send_append);
    /* With nothing to apply, the follower accepts entries beyond its budget, because the next
     * commit may depend on them. */
    solo_append(&solo, 2, 1, 6, 1, terms, 6, 6);
    solo_append(&solo, 2, 1, 12, 1, terms, 6, 6);
    cr_assert_eq(solo_status(&solo).last, 18);
    solo_close(&solo);
}

/* The leader does not resume replication until the follower requests an append. The follower must
 * therefore send the request even if its memory was freed while it had no leader. */
Test(raft_follower, full_follower_requests_append_after_regaining_leader)
{
    static const raft_term terms[] = {1, 1, 1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    raft_set_budget(solo.node, 4 * RAFT_ENTRY_BYTES, 0);
    solo_append(&solo, 2, 1, 0, 0, terms, 6, 6);
    solo_persisted(&solo);
    solo_append(&solo, 2, 1, 6, 1, terms, 6, 9);
    cr_assert(reply_to(&solo, 2)->follower_full);
    solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 2);
    solo_apply(&solo);
    cr_assert_null(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2));
    solo_append(&solo, 2, 1, 6, 1, NULL, 0, 9);
    cr_assert(reply_to(&solo, 2)->send_append);
    solo_append(&solo, 2, 1, 6, 1, NULL, 0, 9);
    cr_assert_not(reply_to(&solo, 2)->send_append, "the request must be sent only once");
    solo_close(&solo);
}

Test(raft_follower, configuration_takes_effect_on_append_and_reverts_on_truncation)
{
    static const raft_term terms[] = {2};
    struct raft_configuration configuration = solo_voters(5);
    struct nk_buf payload = {0};
    raft_configuration_encode(&configuration, &payload);
    struct raft_entry entry = {1, 1, RAFT_ENTRY_CONFIGURATION, nk_buf_bytes(&payload)};
    struct solo solo;
    solo_open(&solo, 3);
    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND,
                                              .from = 2,
                                              .term = 1,
                                              .entries = &entry,
                                              .entry_count = 1});
    cr_assert_eq(raft_current_configuration(solo.node)->count, 5);
    cr_assert_eq(raft_applied_configuration(solo.node)->count, 3);
    solo_append(&solo, 3, 2, 0, 0, terms, 1, 0);
    cr_assert_eq(raft_current_configuration(solo.node)->count, 3);
    nk_buf_deinit(&payload);
    solo_close(&solo);
}

Test(raft_follower, requests_append_when_stream_begins)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 3, 2);
    solo_persisted(&solo);
    solo_store_event(&solo, RAFT_EVENT_STREAM_BEGAN, 3);
    cr_assert_eq(solo.ready.message_count, 0, "the stream does not lead to the leader");
    solo_store_event(&solo, RAFT_EVENT_STREAM_BEGAN, 2);
    cr_assert(reply_to(&solo, 2)->send_append);
    cr_assert_eq(reply_to(&solo, 2)->index, 2, "the reply must report the commit index");
    solo_close(&solo);
}

Test(raft_follower, reopened_replica_keeps_leader_while_support_lasts)
{
    struct raft_restore restore = {.term = 3, .configuration = solo_voters(3)};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 3, 0, 0, NULL, 0, 0);
    struct raft_status status = solo_status(&solo);
    restore.leader = status.leader;
    restore.leader_store = status.leader_store;
    restore.leader_epoch = status.leader_epoch;
    raft_close(&solo.node);
    raft_open(&solo.options, &restore, solo.now_ms, &solo.node);
    cr_assert_eq(solo_status(&solo).leader, 2);
    solo_tick(&solo, 0);
    cr_assert(reply_to(&solo, 2)->send_append);

    struct liveness_ready ready;
    solo.now_ms += SOLO_TIMEOUT_MIN_MS;
    liveness_tick(solo.liveness, solo.now_ms, false, &ready);
    raft_close(&solo.node);
    raft_open(&solo.options, &restore, solo.now_ms, &solo.node);
    cr_assert_eq(solo_status(&solo).leader, 0);
    solo_close(&solo);
}

Test(raft_follower, stale_leader_receives_current_term)
{
    struct solo solo;
    solo_open_log(&solo, 3, 4, NULL, 0);
    solo_append(&solo, 2, 3, 0, 0, NULL, 0, 0);
    cr_assert_eq(reply_to(&solo, 2)->term, 4);
    cr_assert_eq(reply_to(&solo, 2)->epoch, 0, "the replica must not follow a stale leader");
    cr_assert_eq(solo_status(&solo).leader, 0);
    solo_close(&solo);
}

Test(raft_follower, ignores_second_leader_in_same_term)
{
    static const raft_term terms[] = {1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, NULL, 0, 0);
    solo_append(&solo, 3, 1, 0, 0, terms, 1, 1);
    cr_assert_eq(solo_status(&solo).leader, 2);
    cr_assert_eq(solo_status(&solo).last, 0);
    solo_close(&solo);
}

Test(raft_follower, never_overwrites_committed_entries)
{
    static const raft_term terms[] = {1, 1, 1};
    static const raft_term others[] = {1, 2, 2};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 3, 3);
    solo_append(&solo, 3, 2, 0, 0, others, 3, 3);
    solo_append(&solo, 3, 2, 2, 2, others, 1, 3);
    cr_assert_eq(solo_status(&solo).last, 3);
    cr_assert_eq(solo_status(&solo).commit, 3);
    cr_assert_eq(solo.ready.entry_count, 0);
    solo_close(&solo);
}

/* Delivers an empty append from replica 2 that commits the entries up to `index`. */
static void announce_commit(struct solo *solo, raft_term term, raft_index index,
                            raft_index replicated)
{
    solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND,
                                             .from = 2,
                                             .to = 1,
                                             .term = term,
                                             .index = index,
                                             .index_term = 1,
                                             .commit = index,
                                             .replicated = replicated,
                                             .reply_optional = true});
}

Test(raft_follower, optional_reply_is_sent_only_to_report_a_change)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 3);
    announce_commit(&solo, 1, 1, 0);
    cr_assert_neq(reply_to(&solo, 2)->epoch, 0);
    announce_commit(&solo, 1, 2, 0);
    cr_assert_eq(solo.ready.message_count, 0);
    cr_assert_eq(solo_status(&solo).commit, 2);

    solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 2);
    announce_commit(&solo, 1, 3, 0);
    cr_assert_eq(reply_to(&solo, 2)->durable, 3);
    announce_commit(&solo, 2, 3, 0);
    cr_assert_eq(reply_to(&solo, 2)->term, 2);
    announce_commit(&solo, 2, 4, 0);
    cr_assert_eq(reply_to(&solo, 2)->rejected_index, 4);
    solo_close(&solo);
}

Test(raft_follower, retains_only_entries_that_another_replica_may_lack)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 3);
    announce_commit(&solo, 1, 3, 0);
    solo_apply(&solo);
    solo_tick(&solo, 0);
    size_t entry_bytes = solo_status(&solo).retained_bytes / 3;
    cr_assert_gt(entry_bytes, 0);
    announce_commit(&solo, 1, 3, 2);
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, entry_bytes);
    solo_close(&solo);
}
