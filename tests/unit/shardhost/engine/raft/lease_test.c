#include <criterion/criterion.h>

#include "common/base/units.h"

#include "solo.h"

TestSuite(raft_lease, .timeout = 10);

/* ---- Leases ---- */

Test(raft_lease, lease_starts_when_heartbeat_is_sent)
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

Test(raft_lease, support_in_other_epoch_does_not_count)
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

Test(raft_lease, sole_voter_always_holds_lease)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    solo_apply(&solo);
    solo.now_ms += 3600 * NK_MS_PER_SEC;
    cr_assert(solo_status(&solo).lease_valid);
    solo_close(&solo);
}

/* ---- Leader reads ---- */

Test(raft_lease, read_requires_quorum_of_later_heartbeat_replies)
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
    cr_assert_eq(raft_read_check(solo.node, &later), NK_WOULD_BLOCK,
                 "replica 2 replied before the read started");
    solo_close(&solo);
}

/* Entries of earlier terms may have been committed without the new leader's knowledge. */
Test(raft_lease, new_leader_reads_at_first_entry_of_its_term)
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

Test(raft_lease, reads_fail_after_leadership_is_lost)
{
    struct solo solo;
    solo_open(&solo, 1);
    solo_lead(&solo);
    struct raft_read read;
    cr_assert_eq(raft_read_begin(solo.node, &read), NK_OK);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_OK, "a sole voter needs no confirmation");
    solo_event(&solo, RAFT_EVENT_RESIGN);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_NOT_LEADER);
    solo_lead(&solo);
    cr_assert_eq(raft_read_check(solo.node, &read), NK_NOT_LEADER,
                 "the read belongs to an earlier term");
    solo_close(&solo);
}

/* ---- Follower reads ---- */

Test(raft_lease, follower_is_fresh_as_of_last_acknowledged_heartbeat)
{
    static const raft_term terms[] = {1, 1, 1};
    struct solo solo;
    solo_open(&solo, 3);
    solo_append(&solo, 2, 1, 0, 0, terms, 2, 1);
    solo_persisted(&solo);
    solo.now_ms += 50;
    solo_supported_by(&solo, 2);
    uint64_t replied_ms = solo.now_ms;
    cr_assert_eq(raft_fresh_ms(solo.node), 0, "the entry is not applied");
    solo_apply(&solo);
    cr_assert_eq(raft_fresh_ms(solo.node), replied_ms);

    /* While the follower's applied index lags behind the commit index, the follower continues to
     * report its previous freshness timestamp. */
    solo.now_ms += 50;
    solo_supported_by(&solo, 2);
    solo_append(&solo, 2, 1, 2, 1, terms, 1, 2);
    cr_assert_eq(raft_fresh_ms(solo.node), replied_ms + 50);
    solo_close(&solo);
}

Test(raft_lease, commit_from_earlier_term_does_not_make_follower_fresh)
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
