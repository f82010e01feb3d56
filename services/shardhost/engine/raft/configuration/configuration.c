/* A configuration entry consists of a version (1 byte) and a member count (1), followed by the ID
 * (8), store (8), `before` (1) and `after` (1) of each member. If `leaving` is not 0, it follows
 * (8). Integers are little-endian.
 *
 * Changing the voters takes two entries (joint consensus, dissertation section 4.3). While the
 * joint configuration is in effect, every decision requires a majority of both the old and the new
 * voters. For example, replica 4 replaces replica 1 as follows:
 *
 *   replica          1        2        3        4
 *   old              voter    voter    voter    learner
 *   joint, before    voter    voter    voter    learner
 *   joint, after     -        voter    voter    voter
 *   new              -        voter    voter    voter
 *
 * Adding or removing a learner takes only one entry, because learners do not affect the quorum. */

#include "configuration.h"

#include "common/base/assert.h"
#include "common/base/codec.h"
#include "common/base/injected_bug.h"
#include "common/base/units.h"

#define CONFIGURATION_VERSION ((uint8_t)1)
#define MEMBER_BYTES          ((size_t)18)

static bool half_valid(const struct raft_configuration *configuration, bool after);
static uint64_t majority_value(const struct raft_configuration *configuration, bool after,
                               const uint64_t *values);

static enum raft_membership half_of(const struct raft_member *member, bool after)
{
    return after ? member->after : member->before;
}

void raft_configuration_encode(const struct raft_configuration *configuration, struct nk_buf *out)
{
    NK_ASSERT(raft_configuration_valid(configuration));
    nk_buf_append_u8(out, CONFIGURATION_VERSION);
    nk_buf_append_u8(out, (uint8_t)configuration->count);
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        uint8_t *bytes = nk_buf_extend(out, MEMBER_BYTES);
        nk_put_u64(bytes, member->id);
        nk_put_u64(bytes + 8, member->store);
        bytes[16] = (uint8_t)member->before;
        bytes[17] = (uint8_t)member->after;
    }
    if (configuration->leaving != 0) {
        nk_put_u64(nk_buf_extend(out, 8), configuration->leaving);
    }
}

bool raft_configuration_decode(struct nk_bytes payload,
                               struct raft_configuration *out_configuration)
{
    struct nk_reader reader = nk_reader_of(payload);
    uint8_t version = nk_read_u8(&reader);
    struct raft_configuration configuration = {.count = nk_read_u8(&reader)};
    if (version != CONFIGURATION_VERSION || configuration.count > RAFT_MEMBERS_MAX) {
        return false;
    }
    for (size_t i = 0; i < configuration.count; i++) {
        struct raft_member *member = &configuration.members[i];
        member->id = nk_read_u64(&reader);
        member->store = nk_read_u64(&reader);
        member->before = (enum raft_membership)nk_read_u8(&reader);
        member->after = (enum raft_membership)nk_read_u8(&reader);
    }
    bool has_leaving = nk_reader_remaining(&reader) > 0;
    configuration.leaving = has_leaving ? nk_read_u64(&reader) : 0;
    if (reader.failed || nk_reader_remaining(&reader) > 0 ||
        (has_leaving && configuration.leaving == 0) || !raft_configuration_valid(&configuration)) {
        return false;
    }
    *out_configuration = configuration;
    return true;
}

bool raft_configuration_valid(const struct raft_configuration *configuration)
{
    if (configuration->count > RAFT_MEMBERS_MAX) {
        return false;
    }
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (member->id == 0 || member->store == 0 || member->before > RAFT_VOTER ||
            member->after > RAFT_VOTER || raft_member_position(configuration, member->id) != i) {
            return false;
        }
    }
    return half_valid(configuration, false) && half_valid(configuration, true);
}

static bool half_valid(const struct raft_configuration *configuration, bool after)
{
    size_t voter_count = 0;
    for (size_t i = 0; i < configuration->count; i++) {
        voter_count += half_of(&configuration->members[i], after) == RAFT_VOTER;
    }
    return voter_count >= 1 && voter_count <= RAFT_VOTERS_MAX;
}

bool raft_configuration_joint(const struct raft_configuration *configuration)
{
    for (size_t i = 0; i < configuration->count; i++) {
        if (configuration->members[i].before != configuration->members[i].after) {
            return true;
        }
    }
    return false;
}

size_t raft_member_position(const struct raft_configuration *configuration, raft_id id)
{
    size_t position = 0;
    while (position < configuration->count && configuration->members[position].id != id) {
        position++;
    }
    return position;
}

bool raft_is_voter(const struct raft_configuration *configuration, raft_id id)
{
    size_t position = raft_member_position(configuration, id);
    return position < configuration->count && raft_member_votes(&configuration->members[position]);
}

bool raft_is_sole_voter(const struct raft_configuration *configuration, raft_id id)
{
    for (size_t i = 0; i < configuration->count; i++) {
        const struct raft_member *member = &configuration->members[i];
        if (raft_member_votes(member) != (member->id == id)) {
            return false;
        }
    }
    return raft_is_voter(configuration, id);
}

bool raft_has_quorum(const struct raft_configuration *configuration, const bool *counts)
{
    uint64_t values[RAFT_MEMBERS_MAX];
    for (size_t i = 0; i < configuration->count; i++) {
        values[i] = counts[i];
    }
    return raft_quorum_value(configuration, values) > 0;
}

uint64_t raft_quorum_value(const struct raft_configuration *configuration, const uint64_t *values)
{
    uint64_t after = majority_value(configuration, true, values);
    if (NK_BUG_INJECTED(joint_quorum_ignores_old_voters)) {
        return after;
    }
    return nk_min_u64(after, majority_value(configuration, false, values));
}

static uint64_t majority_value(const struct raft_configuration *configuration, bool after,
                               const uint64_t *values)
{
    uint64_t descending[RAFT_VOTERS_MAX];
    size_t count = 0;
    for (size_t i = 0; i < configuration->count; i++) {
        if (half_of(&configuration->members[i], after) != RAFT_VOTER) {
            continue;
        }
        size_t position = count;
        while (position > 0 && descending[position - 1] < values[i]) {
            descending[position] = descending[position - 1];
            position--;
        }
        descending[position] = values[i];
        count++;
    }
    NK_ASSERT(count > 0);
    return descending[count / 2];
}

bool raft_configuration_change(const struct raft_configuration *current,
                               const struct raft_configuration *wanted,
                               struct raft_configuration *out_next)
{
    struct raft_configuration next = *current;
    for (size_t i = 0; i < next.count; i++) {
        next.members[i].after = RAFT_NO_MEMBER;
    }
    for (size_t i = 0; i < wanted->count; i++) {
        size_t position = raft_member_position(&next, wanted->members[i].id);
        if (position == next.count) {
            if (next.count == RAFT_MEMBERS_MAX) {
                return false;
            }
            next.members[next.count++] = wanted->members[i];
            next.members[position].before = RAFT_NO_MEMBER;
        }
        next.members[position].after = wanted->members[i].after;
    }
    if (!raft_configuration_valid(&next)) {
        return false;
    }
    bool voters_change = false;
    for (size_t i = 0; i < next.count; i++) {
        const struct raft_member *member = &next.members[i];
        voters_change |= (member->before == RAFT_VOTER) != (member->after == RAFT_VOTER);
    }
    if (!voters_change) {
        raft_configuration_leave_joint(&next, &next);
    }
    next.leaving = voters_change ? 0 : wanted->leaving;
    *out_next = next;
    return true;
}

void raft_configuration_leave_joint(const struct raft_configuration *joint,
                                    struct raft_configuration *out_next)
{
    struct raft_configuration next = {0};
    for (size_t i = 0; i < joint->count; i++) {
        struct raft_member member = joint->members[i];
        if (member.after != RAFT_NO_MEMBER) {
            member.before = member.after;
            next.members[next.count++] = member;
        }
    }
    *out_next = next;
}
