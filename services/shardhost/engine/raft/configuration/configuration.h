#pragma once

/* Configurations and quorum calculations (dissertation sections 3.4 and 4.3). Arrays of per-member
 * values are indexed by the member's position in the configuration.
 *
 * This is a separate library so that the admin process, which plans recoveries, can apply the same
 * quorum rules as the replicas without depending on the rest of Raft. */

#include "common/base/buf.h"
#include "common/base/err.h"

/* Replica IDs start at 1 and are never reused. 0 means "none". */
typedef uint64_t raft_id;

/* The maximum number of voters in each half of a configuration, and of members in total, including
 * learners. */
#define RAFT_VOTERS_MAX  ((size_t)7)
#define RAFT_MEMBERS_MAX ((size_t)16)

enum raft_membership : uint8_t {
    RAFT_NO_MEMBER,
    /* A learner receives the log but does not vote. */
    RAFT_LEARNER,
    RAFT_VOTER,
};

/* A member of a configuration. In a joint configuration (dissertation section 4.3), `before` and
 * `after` differ for some members, and decisions require separate majorities of the old and the new
 * voters. */
struct raft_member {
    raft_id id;

    /* The ID of the store (data directory) that holds the replica. */
    uint64_t store;
    enum raft_membership before;
    enum raft_membership after;
};

struct raft_configuration {
    struct raft_member members[RAFT_MEMBERS_MAX];
    size_t count;

    /* The member that a learner was added to replace, or 0. Raft only replicates this field, and
     * clears it when the voters change. */
    raft_id leaving;
};

/* Returns whether the members for which `counts` is true form a quorum. `counts` is indexed by
 * position in the configuration. */
bool raft_has_quorum(const struct raft_configuration *configuration, const bool *counts);

/* Appends the payload of a configuration entry to `out`. The format is described in
 * configuration.c. */
void raft_configuration_encode(const struct raft_configuration *configuration, struct nk_buf *out);

/* Decodes an untrusted payload. Returns false if it is malformed or the configuration is
 * invalid. */
[[nodiscard]] bool raft_configuration_decode(struct nk_bytes payload,
                                             struct raft_configuration *out_configuration);

/* Returns whether each half of the configuration has between 1 and RAFT_VOTERS_MAX voters, and all
 * members are well formed and distinct. The input may be untrusted. */
bool raft_configuration_valid(const struct raft_configuration *configuration);

bool raft_configuration_joint(const struct raft_configuration *configuration);

/* Returns the position of `id`, or configuration->count if it is not a member. */
size_t raft_member_position(const struct raft_configuration *configuration, raft_id id);

/* Returns whether the member is a voter in either half of the configuration. */
static inline bool raft_member_votes(const struct raft_member *member)
{
    return member->before == RAFT_VOTER || member->after == RAFT_VOTER;
}

bool raft_is_voter(const struct raft_configuration *configuration, raft_id id);

/* Returns whether `id` is the only voter in both halves of the configuration. */
bool raft_is_sole_voter(const struct raft_configuration *configuration, raft_id id);

/* Returns the highest value that a majority of the voters has reached. A joint configuration
 * requires a majority in both halves. */
uint64_t raft_quorum_value(const struct raft_configuration *configuration, const uint64_t *values);

/* Computes the next configuration in the transition from `current` to the `after` half of `wanted`.
 * The result is a joint configuration if the set of voters changes. Returns false if the result
 * would be invalid or have too many members. */
[[nodiscard]] bool raft_configuration_change(const struct raft_configuration *current,
                                             const struct raft_configuration *wanted,
                                             struct raft_configuration *out_next);

/* Computes the final configuration that follows a joint configuration. */
void raft_configuration_leave_joint(const struct raft_configuration *joint,
                                    struct raft_configuration *out_next);
