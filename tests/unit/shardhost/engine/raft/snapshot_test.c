#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_snapshots, .timeout = 10);

static struct raft_snapshot snapshot_at(raft_index index, raft_term term)
{
    return (struct raft_snapshot){
        .id = index + 1000, .index = index, .term = term, .configuration = solo_voters(3)};
}

static void deliver_snapshot_event(struct solo *solo, enum raft_event_type type,
                                   const struct raft_snapshot *snapshot)
{
    struct raft_event event = {.type = type, .u.snapshot = snapshot};
    cr_assert_eq(solo_step(solo, &event), NK_OK);
}

/* Opens a leader that has released all entries up to index 20. Replica 3 has not acknowledged any
 * entries. */
static void open_leader(struct solo *solo)
{
    solo_open(solo, 3);
    solo_establish(solo);
    solo_event(solo, RAFT_EVENT_RESIGN);
    solo_lead(solo);
    solo_supported_by(solo, 2);
    solo_acked(solo, 2, 2);
    raft_set_budget(solo->node, (size_t)(64 * NK_KIB), 0);
    cr_assert_eq(solo_propose(solo, 18, 10), NK_OK);
    solo_persisted(solo);
    solo_acked(solo, 2, 20);
    solo_apply(solo);
    solo_tick(solo, 0);
}

/* ---- Leader ---- */

Test(raft_snapshots, leader_probes_oldest_entry_before_offering_snapshot)
{
    struct solo solo;
    open_leader(&solo);
    const struct raft_message *append = solo_append_to(&solo, 3);
    cr_assert_eq(append->index, 20);
    cr_assert_eq(append->entry_count, 0);
    cr_assert_not(solo.ready.snapshot_wanted);
    solo_rejected(&solo, 3, 20, 1, 1);
    cr_assert(solo.ready.snapshot_wanted);
    cr_assert_null(solo_append_to(&solo, 3)->snapshot, "the snapshot has not been created yet");
    cr_assert_not(solo_is_due(&solo, 3, true));

    struct raft_snapshot snapshot = snapshot_at(20, 2);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_CREATED, &snapshot);
    cr_assert_not(solo.ready.snapshot_wanted);
    cr_assert_eq(solo_append_to(&solo, 3)->snapshot->id, snapshot.id);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    cr_assert_not(solo_is_due(&solo, 3, true));
    cr_assert_not_null(solo.ready.snapshot, "the host must keep the snapshot available");

    solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY,
                                              .from = 3,
                                              .term = 2,
                                              .index = 20,
                                              .durable = 20,
                                              .epoch = SOLO_EPOCH,
                                              .send_append = true});
    cr_assert_null(solo.ready.snapshot);
    append = solo_append_to(&solo, 3);
    cr_assert_eq(append->index, 20);
    cr_assert_eq(append->entry_count, 2);
    solo_close(&solo);
}

Test(raft_snapshots, leader_retains_entries_after_snapshot)
{
    struct solo solo;
    open_leader(&solo);
    (void)solo_append_to(&solo, 3);
    solo_rejected(&solo, 3, 20, 1, 1);
    struct raft_snapshot snapshot = snapshot_at(20, 2);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_CREATED, &snapshot);
    raft_set_budget(solo.node, (size_t)(64 * NK_KIB), (size_t)(64 * NK_KIB));
    cr_assert_eq(solo_propose(&solo, 5, 10), NK_OK);
    solo_persisted(&solo);
    solo_acked(&solo, 2, 25);
    solo_apply(&solo);
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 5 * (RAFT_ENTRY_BYTES + 10));
    solo_close(&solo);
}

/* The snapshot does not contain the entries that are applied while the host is creating it. */
Test(raft_snapshots, leader_retains_entries_while_snapshot_is_created)
{
    struct solo solo;
    open_leader(&solo);
    (void)solo_append_to(&solo, 3);
    solo_rejected(&solo, 3, 20, 1, 1);
    solo_event(&solo, RAFT_EVENT_SNAPSHOT_STARTED);
    raft_set_budget(solo.node, (size_t)(64 * NK_KIB), (size_t)(64 * NK_KIB));
    cr_assert_eq(solo_propose(&solo, 5, 10), NK_OK);
    solo_persisted(&solo);
    solo_acked(&solo, 2, 25);
    solo_apply(&solo);
    solo_tick(&solo, 0);
    cr_assert_eq(solo_status(&solo).retained_bytes, 5 * (RAFT_ENTRY_BYTES + 10));
    cr_assert(raft_has_lagging_follower(solo.node));
    solo_close(&solo);
}

/* The host deletes a snapshot that no follower has fetched for some time. */
Test(raft_snapshots, leader_requests_new_snapshot_after_deletion)
{
    struct solo solo;
    open_leader(&solo);
    (void)solo_append_to(&solo, 3);
    solo_rejected(&solo, 3, 20, 1, 1);
    struct raft_snapshot snapshot = snapshot_at(20, 2);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_CREATED, &snapshot);
    cr_assert_not(solo.ready.snapshot_wanted);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_CREATED, NULL);
    cr_assert(solo.ready.snapshot_wanted);
    cr_assert_null(solo.ready.snapshot);
    solo_close(&solo);
}

Test(raft_snapshots, corrupt_follower_receives_snapshot_and_entries)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    struct raft_message reply = {.type = RAFT_MESSAGE_APPEND_REPLY,
                                 .from = 3,
                                 .term = 1,
                                 .index = 1,
                                 .durable = 1,
                                 .epoch = SOLO_EPOCH,
                                 .snapshot_min_index = 1};
    solo_receive(&solo, reply);
    cr_assert(solo.ready.snapshot_wanted);
    struct raft_snapshot snapshot = snapshot_at(1, 1);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_CREATED, &snapshot);
    solo_receive(&solo, reply);
    cr_assert_not(solo.ready.snapshot_wanted);
    cr_assert_eq(solo_propose(&solo, 2, 10), NK_OK);
    const struct raft_message *append = solo_append_to(&solo, 3);
    cr_assert_eq(append->snapshot->id, snapshot.id);
    cr_assert_eq(append->entry_count, 2);
    solo_close(&solo);
}

/* ---- Follower ---- */

static void offer_snapshot(struct solo *solo, raft_id from, raft_term term,
                           const struct raft_snapshot *snapshot, raft_index previous,
                           raft_term previous_term)
{
    solo_receive(solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND,
                                             .from = from,
                                             .term = term,
                                             .index = previous,
                                             .index_term = previous_term,
                                             .commit = previous,
                                             .snapshot = snapshot});
}

Test(raft_snapshots, follower_installs_offered_snapshot_and_resumes)
{
    static const raft_term terms[] = {1, 1, 1};
    struct raft_snapshot snapshot = snapshot_at(30, 2);
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 3);
    offer_snapshot(&solo, 2, 2, &snapshot, 35, 2);
    cr_assert_eq(solo.ready.snapshot->id, snapshot.id);
    cr_assert(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2)->follower_full);
    cr_assert(raft_may_install(solo.node, 30));
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_INSTALLED, &snapshot);
    cr_assert_null(solo.ready.snapshot);
    struct raft_status status = solo_status(&solo);
    cr_assert_eq(status.applied, 30);
    cr_assert_eq(status.commit, 30);
    cr_assert_eq(status.last, 30);
    cr_assert_eq(status.term, 2);
    const struct raft_message *reply = solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2);
    cr_assert(reply->send_append);
    cr_assert_eq(reply->index, 30);
    cr_assert_not(raft_may_install(solo.node, 30),
                  "a delayed snapshot must not be installed again");
    solo_close(&solo);
}

Test(raft_snapshots, append_from_new_leader_cancels_fetch)
{
    struct raft_snapshot snapshot = snapshot_at(30, 2);
    struct solo solo;
    solo_open(&solo, 3);
    offer_snapshot(&solo, 2, 2, &snapshot, 35, 2);
    solo_store_event(&solo, RAFT_EVENT_SUPPORT_GIVEN_ENDED, 2);
    cr_assert_not_null(solo.ready.snapshot);
    offer_snapshot(&solo, 3, 3, NULL, 35, 2);
    cr_assert_null(solo.ready.snapshot);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 3)->rejected_index, 35);
    solo_close(&solo);
}

Test(raft_snapshots, install_keeps_later_entries_only_if_logs_match)
{
    static const raft_term terms[] = {1, 1, 2, 2, 2};
    static const struct {
        raft_index index;
        raft_term term;
        raft_index last;
    } cases[] = {{3, 2, 5}, {3, 3, 3}, {5, 2, 5}, {7, 2, 7}};
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct solo solo;
        solo_open_log(&solo, 3, 3, terms, NK_COUNT_OF(terms));
        struct raft_snapshot snapshot = snapshot_at(cases[i].index, cases[i].term);
        deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_INSTALLED, &snapshot);
        cr_expect_eq(solo_status(&solo).last, cases[i].last, "case %zu", i);
        cr_expect_eq(solo_status(&solo).applied, cases[i].index, "case %zu", i);
        solo_close(&solo);
    }
}

Test(raft_snapshots, corrupt_follower_installs_older_snapshot_and_reapplies)
{
    static const raft_term terms[] = {1, 1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 5, 4);
    solo_persisted(&solo);
    solo_apply(&solo);
    cr_assert_eq(solo_status(&solo).applied, 4);
    cr_assert_not(raft_may_install(solo.node, 3));
    solo_event(&solo, RAFT_EVENT_CORRUPTED);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2)->snapshot_min_index, 1);
    const struct raft_entry *entries;
    cr_assert_eq(raft_committed_entries(solo.node, SIZE_MAX, &entries), 0);
    cr_assert(raft_may_install(solo.node, 3));
    struct raft_snapshot snapshot = snapshot_at(3, 1);
    offer_snapshot(&solo, 2, 1, &snapshot, 5, 1);
    cr_assert_not(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2)->follower_full);
    deliver_snapshot_event(&solo, RAFT_EVENT_SNAPSHOT_INSTALLED, &snapshot);
    cr_assert_eq(raft_committed_entries(solo.node, SIZE_MAX, &entries), 2);
    cr_assert_eq(entries[0].index, 4);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2)->snapshot_min_index, 0);
    solo_close(&solo);
}

Test(raft_snapshots, corrupt_follower_rejects_snapshot_before_durable_index)
{
    static const raft_term terms[] = {1, 1, 1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 5, 4);
    solo_persisted(&solo);
    solo_apply(&solo);
    solo_corrupt(&solo, 3);
    cr_assert_eq(solo_sent(&solo, RAFT_MESSAGE_APPEND_REPLY, 2)->snapshot_min_index, 3);
    cr_assert_not(raft_may_install(solo.node, 2));
    cr_assert(raft_may_install(solo.node, 3));
    solo_close(&solo);
}
