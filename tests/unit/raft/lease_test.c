#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_lease, .timeout = 10);

/* ---- Leases ---- */

/* G3, P4 */
Test(raft_lease, a_lease_counts_from_when_the_heartbeat_left)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    struct raft_status status;
    raft_get_status(solo.node, solo.now_ms + SOLO_LEASE_MS - 1, &status);
    cr_assert(status.lease_valid);
    raft_get_status(solo.node, solo.now_ms + SOLO_LEASE_MS, &status);
    cr_assert_not(status.lease_valid);
    solo_close(&solo);
}

/* G3 */
Test(raft_lease, support_in_another_epoch_than_the_recorded_one_is_no_lease)
{
    struct solo solo;
    solo_open(&solo, 3);
    solo_establish(&solo);
    for (raft_id id = 2; id <= 3; id++) {
        solo_receive(&solo, (struct raft_message){.type = RAFT_MESSAGE_APPEND_REPLY,
                                                  .from = id,
                                                  .term = 1,
                                                  .index = 1,
                                                  .durable = 1,
                                                  .epoch = SOLO_EPOCH + 1});
    }
    cr_assert_eq(solo_status(&solo).role, RAFT_ROLE_FOLLOWER);
    solo_close(&solo);
}

Test(raft_lease, a_sole_voter_always_has_it)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    solo_apply(&solo);
    solo.now_ms += 3600 * NK_MS_PER_SEC;
    cr_assert(solo_status(&solo).lease_valid);
    solo_close(&solo);
}

/* ---- Reads at a leader ---- */

/* R2 */
Test(raft_lease, a_read_is_confirmed_by_a_quorum_that_answers_later_heartbeats)
{
    struct solo solo;
    solo_open(&solo, 5);
    solo_establish(&solo);
    struct raft_read read;
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_OK);
    cr_assert_eq(read.index, 1);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_WOULD_BLOCK);
    solo_supported_by(&solo, 2);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_WOULD_BLOCK);
    struct raft_read later;
    cr_assert_eq(raft_read_begin(solo.node, &later), NK_OK);
    solo_supported_by(&solo, 4);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_OK);
    cr_assert_eq(raft_read_check(solo.node, &later), NK_WOULD_BLOCK, "2 answered before it");
    solo_close(&solo);
}

/* R2: entries of earlier terms may be committed without the new leader knowing it. */
Test(raft_lease, a_new_leader_reads_at_the_first_entry_of_its_term)
{
    static const raft_term terms[] = {1, 1};
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 2);
    struct raft_read read;
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_NOT_LEADER);
    solo_lead(&solo);
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_OK);
    cr_assert_eq(read.index, 3);
    solo_close(&solo);
}

Test(raft_lease, a_lost_leadership_fails_its_reads)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    struct raft_read read;
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_OK);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_OK, "a sole voter asks nobody");
    solo_event(&solo, RAFT_EVENT_RESIGN);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_NOT_LEADER);
    solo_lead(&solo);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_NOT_LEADER, "another term");
    solo_close(&solo);
}

/* ---- Reads at a follower ---- */

/* R3 */
Test(raft_lease, a_followers_state_is_as_fresh_as_its_last_answered_heartbeat)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 2, 1);
    solo_persisted(&solo);
    solo.now_ms += 50;
    solo_supported_by(&solo, 2);
    uint64_t answered_ms = solo.now_ms;
    cr_assert_eq(raft_fresh_ms(solo.node), 0, "the entry is not applied");
    solo_apply(&solo);
    cr_assert_eq(raft_fresh_ms(solo.node), answered_ms);

    /* While applies lag, what was reached before still counts. */
    solo.now_ms += 50;
    solo_supported_by(&solo, 2);
    solo_append(&solo, 2, 1, 2, 1, terms, 1, 2);
    cr_assert_eq(raft_fresh_ms(solo.node), answered_ms + 50);
    solo_close(&solo);
}

/* R3 */
Test(raft_lease, a_commit_of_an_earlier_term_does_not_make_a_follower_fresh)
{
    static const raft_term terms[] = {1, 2};
    struct solo solo;
    solo_open_log(&solo, 3, 1, terms, 1);
    solo_append(&solo, 2, 2, 1, 1, NULL, 0, 1);
    solo_supported_by(&solo, 2);
    solo_apply(&solo);
    cr_assert_eq(raft_fresh_ms(solo.node), 0);
    solo_append(&solo, 2, 2, 1, 1, &terms[1], 1, 2);
    solo_persisted(&solo);
    solo_apply(&solo);
    cr_assert_eq(raft_fresh_ms(solo.node), 0, "the leader was not established when it replied");
    solo_supported_by(&solo, 2);
    cr_assert_eq(raft_fresh_ms(solo.node), solo.now_ms);
    solo_close(&solo);
}
