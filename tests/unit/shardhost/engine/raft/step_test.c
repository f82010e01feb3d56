#include <criterion/criterion.h>

#include <signal.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_step, .timeout = 10);

static size_t committed_count(const struct solo *solo)
{
    const struct raft_entry *entries;
    return raft_committed_entries(solo->node, SIZE_MAX, &entries);
}

Test(raft_step, sole_voter_follows_normal_election_and_commit_path)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_event(&solo, RAFT_EVENT_CAMPAIGN);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    cr_assert_eq(solo.ready.term, 1);
    cr_assert_eq(solo.ready.voted_for, 1);
    cr_assert_eq(solo.ready.entry_count, 0);

    solo_persisted(&solo);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_LEADER);
    cr_assert_eq(solo.ready.entry_count, 1);
    cr_assert_eq(solo.ready.entries[0].kind, RAFT_ENTRY_CONFIGURATION,
                 "a new group must start with its configuration");
    cr_assert_eq(committed_count(&solo), 0, "the entry is not durable yet");
    cr_assert_not(solo_status(&solo).lease_valid);

    solo_persisted(&solo);
    cr_assert_eq(committed_count(&solo), 1);
    cr_assert_eq(solo.ready.persist_id, 0);
    solo_apply(&solo);
    cr_assert_eq(solo_status(&solo).applied, 1);
    cr_assert(solo_status(&solo).lease_valid);
    cr_assert_eq(solo.ready.message_count, 0);
    cr_assert_eq(solo.ready.pending_append_count, 0);
    cr_assert_eq(solo.ready.next_tick_ms, UINT64_MAX, "an idle group has no timer");
    solo_close(&solo);
}

Test(raft_step, batch_commits_when_persisted_and_applies_incrementally)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    solo_apply(&solo);
    cr_assert_eq(solo_propose(&solo, 3, 10), NK_OK);
    cr_assert_eq(solo.ready.proposed_first, 2);
    cr_assert_eq(solo.ready.entry_count, 3);
    cr_assert_eq(committed_count(&solo), 0);
    struct raft_event persisted = {.type = RAFT_EVENT_PERSISTED,
                                   .u.persist_id = solo.ready.persist_id};
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    cr_assert_eq(solo.ready.proposed_first, 5);
    cr_assert_gt(solo.ready.persist_id, persisted.u.persist_id);

    cr_assert_eq(solo_step(&solo, &persisted), NK_OK);
    cr_assert_eq(solo_status(&solo).persisted, 4);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed_entries(solo.node, 2, &entries), 2);
    cr_assert_eq(entries[0].index, 2);
    struct raft_event applied = {.type = RAFT_EVENT_APPLIED, .u.applied = 2};
    cr_assert_eq(solo_step(&solo, &applied), NK_OK);
    cr_assert_eq(raft_committed_entries(solo.node, 10, &entries), 2);
    cr_assert_eq(entries[0].index, 3);
    cr_assert_eq(solo_status(&solo).unapplied_bytes, 4 * (RAFT_ENTRY_BYTES + 10));
    solo_close(&solo);
}

Test(raft_step, sole_voter_campaigns_on_timer)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_tick(&solo, SOLO_CAMPAIGN_MS_MAX);
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_CANDIDATE);
    solo_close(&solo);
}

Test(raft_step, restarted_sole_voter_commits_existing_entries)
{
    static const raft_term terms[] = {1, 1, 2};
    struct solo solo;
    solo_open_log(&solo, 1, 5, terms, 3);
    cr_assert_eq(solo_status(&solo).commit, 0, "restored entries are not known to be committed");
    solo_lead(&solo);
    cr_assert_eq(solo_status(&solo).term, 6);
    cr_assert_eq(committed_count(&solo), 4);
    solo_close(&solo);
}

Test(raft_step, follower_rejects_proposals)
{
    struct solo solo;
    solo_open(&solo, 3);
    cr_assert_eq(solo_propose(&solo, 1, 1), NK_NOT_LEADER);
    cr_assert_eq(solo.ready.entry_count, 0);
    cr_assert_eq(solo.ready.proposed_first, 0);
    cr_assert_neq(solo.ready.next_tick_ms, 0, "the ready must be written on failure too");
    solo_close(&solo);
}

Test(raft_step, rejects_proposals_beyond_budget_until_entries_are_applied)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    solo_apply(&solo);
    cr_assert_eq(solo_propose(&solo, 40, 1000), NK_OK);
    solo_persisted(&solo);
    struct raft_status before = solo_status(&solo);
    cr_assert_eq(solo_propose(&solo, 40, 1000), NK_BUSY);
    struct raft_status after = solo_status(&solo);
    cr_assert_eq(after.last, before.last);
    cr_assert_eq(after.unapplied_bytes, before.unapplied_bytes);
    cr_assert_eq(solo.ready.persist_id, 0);
    solo_apply(&solo);
    cr_assert_eq(solo_propose(&solo, 40, 1000), NK_OK);
    solo_close(&solo);
}

Test(raft_step, accepts_oversized_batch_when_nothing_is_pending)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 100 * 1024), NK_BUSY, "the first entry is not applied yet");
    solo_apply(&solo);
    cr_assert_eq(solo_propose(&solo, 1, 100 * 1024), NK_OK);
    cr_assert_eq(solo_propose(&solo, 1, 1), NK_BUSY);
    solo_close(&solo);
}

Test(raft_step, payloads_remain_valid_until_applied)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    solo_apply(&solo);
    cr_assert_eq(solo_propose(&solo, 2, 100), NK_OK);
    solo_persisted(&solo);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed_entries(solo.node, 10, &entries), 2);
    struct nk_bytes payload = entries[1].payload;
    for (size_t i = 0; i < 50; i++) {
        cr_assert_eq(solo_propose(&solo, 5, 50), NK_OK);
        solo_persisted(&solo);
    }
    struct raft_event applied = {.type = RAFT_EVENT_APPLIED, .u.applied = 2};
    cr_assert_eq(solo_step(&solo, &applied), NK_OK);
    cr_assert_eq(payload.size, 100);
    cr_assert_eq(payload.data[99], 'x');
    solo_close(&solo);
}

Test(raft_step, restored_node_continues_after_applied_index)
{
    struct raft_options options = solo_options();
    struct raft_restore restore = {.term = 4,
                                   .voted_for = 1,
                                   .applied = 100,
                                   .applied_term = 3,
                                   .configuration = solo_voters(1)};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
    cr_assert_eq(solo_status(&solo).commit, 100);
    solo_lead(&solo);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed_entries(solo.node, 10, &entries), 1);
    cr_assert_eq(entries[0].index, 101);
    cr_assert_eq(entries[0].kind, RAFT_ENTRY_NOOP);
    cr_assert_eq(entries[0].term, 5);
    solo_close(&solo);
}

Test(raft_step, close_accepts_null)
{
    struct raft_node *node = NULL;
    raft_close(&node);
    raft_close(NULL);
    cr_assert_null(node);
}

Test(raft_step, decreasing_time_aborts, .signal = SIGABRT)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_tick(&solo, 10);
    solo.now_ms -= 1;
    solo_tick(&solo, 0);
}

Test(raft_step, applying_uncommitted_entry_aborts, .signal = SIGABRT)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    struct raft_event applied = {.type = RAFT_EVENT_APPLIED, .u.applied = 2};
    (void)solo_step(&solo, &applied);
}

Test(raft_step, restoring_log_with_gap_aborts, .signal = SIGABRT)
{
    struct raft_options options = solo_options();
    struct raft_entry entry = {.index = 3, .term = 1, .kind = RAFT_ENTRY_COMMAND};
    struct raft_restore restore = {
        .term = 1, .configuration = solo_voters(1), .entries = &entry, .entry_count = 1};
    struct solo solo;
    solo_open_with(&solo, &options, &restore);
}
