/* Tests the rules by which a replica obtains log time. The monotonic clock is 0 in most tests. */

#include "services/shardhost/replica/log_clock.h"

#include <criterion/criterion.h>

#include "common/base/units.h"

TestSuite(log_clock, .timeout = 10);

#define HOUR_MS  ((uint64_t)3600000)
#define WALL_MS  (500000 * HOUR_MS)
#define STAMP_MS ((uint64_t)2000)
#define SELF     ((raft_id)1)

static struct raft_configuration voters(size_t count)
{
    struct raft_configuration members = {.count = count};
    for (size_t i = 0; i < count; i++) {
        members.members[i] = (struct raft_member){i + 1, 100 + i, RAFT_VOTER, RAFT_VOTER};
    }
    return members;
}

/* Starts a replica whose log ends with a timestamped entry at index 10 in term 4. */
static void start_replica(struct log_clock *clock)
{
    log_clock_init(clock, (struct kv_time){STAMP_MS, WALL_MS},
                   &(struct raft_restore){.applied = 10, .applied_term = 4});
}

static void append_noop(struct log_clock *clock, raft_index index, raft_term term)
{
    struct raft_entry entry = {.index = index, .term = term, .kind = RAFT_ENTRY_COMMAND};
    log_clock_append(clock, &entry, 1);
}

static void append_stamp(struct log_clock *clock, raft_index index, raft_term term,
                         struct kv_time time)
{
    struct nk_buf payload = {0};
    kv_command_encode(KV_OP_CLOCK, &(struct kv_stamp){.time = time}, nk_bytes_of(NULL, 0),
                      &payload);
    struct raft_entry entry = {.index = index, .term = term, .kind = RAFT_ENTRY_COMMAND};
    entry.payload = nk_buf_bytes(&payload);
    log_clock_append(clock, &entry, 1);
    nk_buf_deinit(&payload);
}

/* Makes the replica the leader of `term`, and returns its log time. */
static uint64_t elect(struct log_clock *clock, size_t voter_count, raft_index index, raft_term term)
{
    struct raft_configuration members = voters(voter_count);
    append_noop(clock, index, term);
    log_clock_lead(clock, &members, SELF, WALL_MS, 0);
    return log_clock_now_ms(clock, 0);
}

static void report(struct log_clock *clock, size_t voter_count, raft_id from, struct log_time time)
{
    struct raft_configuration members = voters(voter_count);
    log_clock_receive_report(clock, &members, from, time, 0);
}

Test(log_clock, a_sole_voter_continues_from_the_last_stamp_and_its_wall_clock)
{
    static const struct {
        uint64_t wall_ms;
        uint64_t log_ms;
    } cases[] = {
        {WALL_MS, STAMP_MS},
        {WALL_MS + HOUR_MS, STAMP_MS + HOUR_MS},
        {WALL_MS - 1, STAMP_MS},
        {0, STAMP_MS},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct log_clock clock;
        start_replica(&clock);
        log_clock_estimate_from_stamp(&clock, cases[i].wall_ms, 0);
        cr_expect_eq(elect(&clock, 1, 11, 5), cases[i].log_ms, "case %zu", i);
        cr_expect_eq(log_clock_now_ms(&clock, 5 * NK_US_PER_MS), cases[i].log_ms + 5);
    }
}

Test(log_clock, a_recovery_continues_from_the_lowest_time_of_the_survivors)
{
    struct log_clock clock;
    start_replica(&clock);
    cr_expect_eq(log_clock_survivor_ms(&clock, 0, 0), STAMP_MS);
    log_clock_set_estimate(&clock, (struct log_time){3 * HOUR_MS, 4}, 0);
    cr_expect_eq(log_clock_survivor_ms(&clock, HOUR_MS, 0), 2 * HOUR_MS);
    cr_expect_eq(log_clock_survivor_ms(&clock, 4 * HOUR_MS, 0), STAMP_MS);
    report(&clock, 7, 2, (struct log_time){4 * HOUR_MS, 4});
    cr_expect_eq(log_clock_survivor_ms(&clock, 0, 0), 3 * HOUR_MS);
    report(&clock, 7, 3, (struct log_time){HOUR_MS, 4});
    cr_expect_eq(log_clock_survivor_ms(&clock, 0, 0), HOUR_MS);
    log_clock_deinit(&clock);
}

Test(log_clock, a_new_shard_starts_at_the_wall_clock_but_a_shard_with_lost_data_does_not)
{
    struct log_clock clock;
    log_clock_init(&clock, (struct kv_time){0}, &(struct raft_restore){0});
    cr_expect_eq(elect(&clock, 3, 1, 1), WALL_MS);
    log_clock_init(&clock, (struct kv_time){0},
                   &(struct raft_restore){.applied = 10, .applied_term = 4, .corrupt = true});
    cr_expect_lt(elect(&clock, 3, 11, 5), STAMP_MS);
}

Test(log_clock, a_sole_voter_needs_a_stamp_when_its_wall_clock_is_set)
{
    static const struct {
        int64_t step_ms;
        bool needed;
    } cases[] = {
        {0, false}, {400, false}, {-400, false}, {HOUR_MS, true}, {-(int64_t)HOUR_MS, true},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct log_clock clock;
        start_replica(&clock);
        (void)elect(&clock, 1, 11, 5);
        uint64_t now_us = 2000 * NK_US_PER_MS;
        uint64_t wall_ms = (uint64_t)((int64_t)WALL_MS + 2000 + cases[i].step_ms);
        cr_expect_eq(log_clock_needs_stamp(&clock, HOUR_MS, true, wall_ms, now_us), cases[i].needed,
                     "case %zu", i);
        cr_expect_not(log_clock_needs_stamp(&clock, HOUR_MS, false, wall_ms, now_us));
        append_stamp(&clock, 12, 5, (struct kv_time){log_clock_now_ms(&clock, now_us), wall_ms});
        cr_expect_not(log_clock_needs_stamp(&clock, HOUR_MS, true, wall_ms, now_us));
    }
}

Test(log_clock, a_new_leader_uses_the_highest_time_that_a_majority_has_reached)
{
    /* A time of 0 stands for a voter that has not reported its log time. */
    static const struct {
        size_t count;
        uint64_t times_ms[5];
        uint64_t log_ms;
    } cases[] = {
        {3, {9000, 0, 0}, STAMP_MS},         {3, {9000, 5000, 0}, 5000},
        {3, {5000, 9000, 0}, 5000},          {3, {3000, 9000, 5000}, 5000},
        {3, {0, 9000, 5000}, 5000},          {3, {1000, 1000, 1000}, STAMP_MS},
        {5, {9000, 9000, 5000, 0, 0}, 5000}, {5, {9000, 9000, 0, 0, 0}, STAMP_MS},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct log_clock clock;
        start_replica(&clock);
        log_clock_set_estimate(&clock, (struct log_time){cases[i].times_ms[0], 4}, 0);
        for (size_t j = 1; j < cases[i].count; j++) {
            report(&clock, cases[i].count, j + 1, (struct log_time){cases[i].times_ms[j], 4});
        }
        cr_expect_eq(elect(&clock, cases[i].count, 11, 5), cases[i].log_ms, "case %zu", i);
        log_clock_deinit(&clock);
    }
}

Test(log_clock, a_follower_copies_the_leader_even_if_its_own_clock_is_ahead)
{
    struct log_clock clock;
    start_replica(&clock);
    log_clock_follow(&clock, (struct log_time){9000, 4}, 0, 0);
    log_clock_follow(&clock, (struct log_time){5000, 4}, 0, 0);
    log_clock_follow(&clock, (struct log_time){7000, 3}, 0, 0);
    log_clock_follow(&clock, (struct log_time){7000, 6}, 0, 0);
    cr_expect_eq(log_clock_now_ms(&clock, 0), 5000);
    cr_expect_eq(elect(&clock, 3, 11, 7), 5000);
}

Test(log_clock, an_estimate_does_not_override_the_clock_of_a_leader_that_was_paused)
{
    struct log_clock clock;
    start_replica(&clock);
    log_clock_set_estimate(&clock, (struct log_time){2 * HOUR_MS, 4}, 0);
    log_clock_follow(&clock, (struct log_time){HOUR_MS, 4}, 0, 0);
    cr_expect_eq(log_clock_report(&clock, 0).log_ms, HOUR_MS);
    cr_expect_eq(elect(&clock, 1, 11, 5), HOUR_MS);
}

Test(log_clock, a_time_from_before_the_term_of_the_last_stamp_is_not_used)
{
    struct log_clock clock;
    start_replica(&clock);
    log_clock_follow(&clock, (struct log_time){9000, 4}, 0, 0);
    report(&clock, 3, 2, (struct log_time){9000, 4});
    append_noop(&clock, 11, 6);
    cr_expect(log_clock_accepts_term(&clock, 4));
    cr_expect_not(log_clock_accepts_term(&clock, 5));
    append_stamp(&clock, 12, 6, (struct kv_time){3000, WALL_MS});
    cr_expect_eq(elect(&clock, 3, 13, 7), 3000);
    log_clock_deinit(&clock);
}

Test(log_clock, a_truncated_stamp_is_discarded)
{
    struct log_clock clock;
    start_replica(&clock);
    append_stamp(&clock, 11, 5, (struct kv_time){9000, WALL_MS});
    append_noop(&clock, 11, 6);
    cr_expect_not(log_clock_accepts_term(&clock, 5));
    log_clock_follow(&clock, (struct log_time){3000, 6}, 0, 0);
    cr_expect_eq(log_clock_now_ms(&clock, 0), 3000);
}

Test(log_clock, a_leader_catches_up_only_before_its_first_stamp)
{
    struct raft_configuration members = voters(3);
    for (int stamped = 0; stamped <= 1; stamped++) {
        struct log_clock clock;
        start_replica(&clock);
        log_clock_set_estimate(&clock, (struct log_time){9000, 4}, 0);
        cr_expect_eq(elect(&clock, 3, 11, 5), STAMP_MS);
        if (stamped) {
            append_stamp(&clock, 12, 5, (struct kv_time){STAMP_MS, WALL_MS});
        }
        report(&clock, 3, 2, (struct log_time){9000, stamped ? 5 : 4});
        report(&clock, 3, 3, (struct log_time){9000, stamped ? 5 : 4});
        log_clock_catch_up(&clock, &members, SELF, 0);
        cr_expect_eq(log_clock_now_ms(&clock, 0), stamped ? STAMP_MS : 9000);
        cr_expect_eq(log_clock_needs_stamp(&clock, HOUR_MS, false, WALL_MS, 0), !stamped);
        log_clock_deinit(&clock);
    }
}

Test(log_clock, an_estimate_is_dropped_a_minute_after_the_first_contact_with_a_leader)
{
    struct log_clock clock;
    start_replica(&clock);
    log_clock_set_estimate(&clock, (struct log_time){HOUR_MS, 4}, 0);
    append_noop(&clock, 11, 5);
    log_clock_follow(&clock, (struct log_time){5000, 5}, 0, 0);
    cr_expect_eq(log_clock_report(&clock, 0).log_ms, HOUR_MS);
    cr_expect_eq(log_clock_report(&clock, 60 * NK_US_PER_SEC).log_ms, 65000);
}

Test(log_clock, reports_without_a_term_do_not_override_a_running_clock)
{
    struct log_clock clock;
    start_replica(&clock);
    struct log_time wrong = {STAMP_MS + HOUR_MS, 0};
    log_clock_follow(&clock, (struct log_time){5000, 4}, 0, 0);
    cr_expect_eq(log_clock_report(&clock, 0).log_ms, 5000);
    report(&clock, 3, 2, wrong);
    report(&clock, 3, 3, wrong);
    cr_expect_eq(elect(&clock, 3, 11, 5), 5000);
    log_clock_deinit(&clock);
}

Test(log_clock, a_delayed_append_sets_back_the_time_but_not_the_undelayed_time)
{
    struct log_clock clock;
    start_replica(&clock);
    log_clock_follow(&clock, (struct log_time){HOUR_MS, 4}, 0, 0);
    log_clock_follow(&clock, (struct log_time){HOUR_MS, 4}, 0, 5 * NK_US_PER_SEC);
    cr_expect_eq(log_clock_now_ms(&clock, 5 * NK_US_PER_SEC), HOUR_MS);
    cr_expect_eq(log_clock_undelayed_ms(&clock, 5 * NK_US_PER_SEC), HOUR_MS + 5000);
    log_clock_deinit(&clock);
}

Test(log_clock, the_undelayed_time_does_not_drift_away_from_a_slow_leader)
{
    struct log_clock clock;
    start_replica(&clock);
    for (uint64_t second = 0; second < 1000; second++) {
        uint64_t log_ms = HOUR_MS + second * 900;
        log_clock_follow(&clock, (struct log_time){log_ms, 4}, 0, second * NK_US_PER_SEC);
        cr_assert_leq(log_clock_undelayed_ms(&clock, second * NK_US_PER_SEC), log_ms + 100);
    }
    log_clock_deinit(&clock);
}
