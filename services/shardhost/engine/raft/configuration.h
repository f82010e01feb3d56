#pragma once

/* Configurations and quorum calculations (dissertation sections 3.4 and 4.3). Arrays of per-member
 * values are indexed by the member's position in the configuration. */

#include "types.h"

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
NK_MUST_CHECK bool raft_configuration_change(const struct raft_configuration *current,
                                             const struct raft_configuration *wanted,
                                             struct raft_configuration *out_next);

/* Computes the final configuration that follows a joint configuration. */
void raft_configuration_leave_joint(const struct raft_configuration *joint,
                                    struct raft_configuration *out_next);
