#include <criterion/criterion.h>

#include "common/base/units.h"
#include "services/shardhost/engine/raft/configuration/configuration.h"

TestSuite(raft_membership, .timeout = 5);

/* Builds a configuration from one letter per member: 'V' for a voter, 'L' for a learner and '-' for
 * a non-member. If `after` is NULL, the configuration is not joint. */
static struct raft_configuration members(const char *before, const char *after)
{
    struct raft_configuration configuration = {.count = strlen(before)};
    for (size_t i = 0; i < configuration.count; i++) {
        const char *halves[2] = {before, after != NULL ? after : before};
        enum raft_membership memberships[2];
        for (size_t half = 0; half < 2; half++) {
            char letter = halves[half][i];
            memberships[half] = letter == 'V'   ? RAFT_VOTER
                                : letter == 'L' ? RAFT_LEARNER
                                                : RAFT_NO_MEMBER;
        }
        configuration.members[i] =
            (struct raft_member){i + 1, i + 101, memberships[0], memberships[1]};
    }
    return configuration;
}

static bool equal(const struct raft_configuration *a, const struct raft_configuration *b)
{
    bool same = a->count == b->count;
    for (size_t i = 0; same && i < a->count; i++) {
        const struct raft_member *one = &a->members[i];
        const struct raft_member *other = &b->members[i];
        same = one->id == other->id && one->store == other->store && one->before == other->before &&
               one->after == other->after;
    }
    return same;
}

Test(raft_membership, quorum_requires_majority_in_each_half)
{
    static const struct {
        const char *before;
        const char *after;
        uint64_t values[7];
        uint64_t expected;
    } cases[] = {
        {"V", NULL, {5}, 5},
        {"VV", NULL, {5, 3}, 3},
        {"VVV", NULL, {1, 2, 3}, 2},
        {"VVV", NULL, {9, 0, 0}, 0},
        {"VVVV", NULL, {1, 2, 3, 4}, 2},
        {"VVVVV", NULL, {4, 1, 5, 2, 3}, 3},
        {"VVVVVVV", NULL, {7, 7, 7, 1, 1, 1, 6}, 6},
        {"VVL", NULL, {4, 3, 9}, 3},
        {"VVV---", "---VVV", {9, 9, 9, 1, 1, 1}, 1},
        {"VVV---", "---VVV", {2, 2, 0, 8, 8, 8}, 2},
        {"V-", "VV", {UINT64_MAX, 4}, 4},
        {"VVV-", "-VVV", {9, 9, 0, 0}, 0},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raft_configuration configuration = members(cases[i].before, cases[i].after);
        cr_expect_eq(raft_quorum_value(&configuration, cases[i].values), cases[i].expected,
                     "case %zu", i);
    }
}

Test(raft_membership, only_voter_changes_need_joint_configuration)
{
    static const struct {
        const char *current;
        const char *wanted;

        /* The expected next configuration, or NULL if the change is invalid. */
        const char *before;
        const char *after;
    } cases[] = {
        {"VVV", "VVVL", "VVVL", "VVVL"},  {"VVVL", "VVV-", "VVV", "VVV"},
        {"VVVL", "-VVV", "VVVL", "-VVV"}, {"V", "VV", "V-", "VV"},
        {"VVV", "V--", "VVV", "V--"},     {"VVV", "VVL", "VVV", "VVL"},
        {"VVV", "LLL", NULL, NULL},       {"VVV", "VVVVVVVV", NULL, NULL},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raft_configuration current = members(cases[i].current, NULL);
        struct raft_configuration wanted = members(cases[i].wanted, NULL);
        struct raft_configuration next;
        bool possible = raft_configuration_change(&current, &wanted, &next);
        cr_expect_eq(possible, cases[i].before != NULL, "case %zu", i);
        if (possible && cases[i].before != NULL) {
            struct raft_configuration expected = members(cases[i].before, cases[i].after);
            cr_expect(equal(&next, &expected), "case %zu", i);
        }
    }
}

Test(raft_membership, leaving_joint_configuration_keeps_new_half)
{
    struct raft_configuration joint = members("VVVL", "-VLV");
    struct raft_configuration next;
    raft_configuration_leave_joint(&joint, &next);
    cr_assert_eq(next.count, 3);
    cr_assert_eq(next.members[0].id, 2);
    cr_assert_eq(next.members[1].before, RAFT_LEARNER);
    cr_assert_eq(next.members[2].before, RAFT_VOTER);
    cr_assert_not(raft_configuration_joint(&next));
}

Test(raft_membership, sole_voter_must_be_alone_in_both_halves)
{
    static const struct {
        const char *before;
        const char *after;
        bool expected;
    } cases[] = {
        {"V", NULL, true},   {"VL", NULL, true},  {"VV", NULL, false},
        {"VV", "V-", false}, {"V-", "VV", false}, {"LV", NULL, false},
    };
    for (size_t i = 0; i < NK_COUNT_OF(cases); i++) {
        struct raft_configuration configuration = members(cases[i].before, cases[i].after);
        cr_expect_eq(raft_is_sole_voter(&configuration, 1), cases[i].expected, "case %zu", i);
    }
}

Test(raft_membership, encoding_round_trips_and_rejects_corruption)
{
    struct raft_configuration joint = members("VVVL", "-VVV");
    struct nk_buf buf = {0};
    raft_configuration_encode(&joint, &buf);
    struct raft_configuration decoded;
    cr_assert(raft_configuration_decode(nk_buf_bytes(&buf), &decoded));
    cr_assert(equal(&joint, &decoded));
    for (size_t size = 0; size < buf.size; size++) {
        cr_assert_not(raft_configuration_decode(nk_bytes_of(buf.data, size), &decoded), "%zu",
                      size);
    }
    static const struct {
        size_t offset;
        uint8_t value;
    } corruptions[] = {
        /* The version is unknown. */
        {0, 2},
        /* The member count leaves trailing bytes. */
        {1, 3},
        /* The member count is too high. */
        {1, 200},
        /* Two members have the same ID. */
        {2, 2},
        /* A member has no ID. */
        {2, 0},
        /* A member has no store. */
        {10, 0},
        /* The membership value is out of range. */
        {18, 3},
    };
    for (size_t i = 0; i < NK_COUNT_OF(corruptions); i++) {
        uint8_t original = buf.data[corruptions[i].offset];
        buf.data[corruptions[i].offset] = corruptions[i].value;
        cr_expect_not(raft_configuration_decode(nk_buf_bytes(&buf), &decoded), "case %zu", i);
        buf.data[corruptions[i].offset] = original;
    }
    nk_buf_deinit(&buf);
}

Test(raft_membership, leaving_member_is_encoded_and_is_cleared_when_the_voters_change)
{
    const struct raft_configuration initial = {
        .members = {{1, 101, RAFT_VOTER, RAFT_VOTER}},
        .count = 1,
    };
    struct raft_configuration wanted = initial;
    wanted.members[wanted.count++] = (struct raft_member){2, 102, RAFT_LEARNER, RAFT_LEARNER};
    wanted.leaving = 1;
    struct raft_configuration copying;
    cr_assert(raft_configuration_change(&initial, &wanted, &copying));
    struct nk_buf encoded = {0};
    raft_configuration_encode(&copying, &encoded);
    struct raft_configuration decoded;
    cr_assert(raft_configuration_decode(nk_buf_bytes(&encoded), &decoded));
    cr_expect_eq(decoded.leaving, 1);
    nk_buf_deinit(&encoded);

    wanted.members[1].after = RAFT_VOTER;
    struct raft_configuration joint;
    cr_assert(raft_configuration_change(&copying, &wanted, &joint));
    cr_expect_eq(joint.leaving, 0);
}
