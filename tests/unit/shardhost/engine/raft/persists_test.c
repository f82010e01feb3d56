#include <criterion/criterion.h>

#include <signal.h>

#include "services/shardhost/engine/raft/persists.h"

TestSuite(raft_persists, .timeout = 5);

Test(raft_persists, report_completes_all_smaller_ids)
{
    struct raft_persists persists = {0};
    cr_assert_eq(raft_persists_issue(&persists, 3), 1);
    cr_assert_eq(raft_persists_issue(&persists, 5), 2);
    cr_assert_eq(raft_persists_issue(&persists, 9), 3);
    cr_assert_eq(raft_persists_report(&persists, 2), 5);
    cr_assert_eq(persists.done, 2);
    cr_assert_eq(raft_persists_report(&persists, 1), 0, "a stale report must have no effect");
    cr_assert_eq(persists.done, 2);
    cr_assert_eq(raft_persists_report(&persists, 3), 9);
    cr_assert_eq(persists.done, 3);
}

Test(raft_persists, write_before_truncation_does_not_cover_new_entries)
{
    struct raft_persists persists = {0};
    (void)raft_persists_issue(&persists, 10);
    raft_persists_truncate(&persists, 8);
    (void)raft_persists_issue(&persists, 12);
    cr_assert_eq(raft_persists_report(&persists, 1), 7);
    cr_assert_eq(raft_persists_report(&persists, 2), 12);
}

Test(raft_persists, full_ring_delays_but_never_overstates_durability)
{
    struct raft_persists persists = {0};
    for (uint64_t i = 1; i <= 3 * RAFT_PERSISTS_MAX; i++) {
        cr_assert_eq(raft_persists_issue(&persists, 10 * i), i);
    }
    raft_index durable = 0;
    for (uint64_t i = 1; i <= 3 * RAFT_PERSISTS_MAX; i++) {
        raft_index last = raft_persists_report(&persists, i);
        durable = last > durable ? last : durable;
        cr_assert_leq(durable, 10 * i);
        if (i < RAFT_PERSISTS_MAX) {
            cr_assert_eq(durable, 10 * i);
        }
    }
    cr_assert_eq(durable, 30 * RAFT_PERSISTS_MAX);
}

Test(raft_persists, reporting_unissued_id_aborts, .signal = SIGABRT)
{
    struct raft_persists persists = {0};
    (void)raft_persists_report(&persists, 1);
}
