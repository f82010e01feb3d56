#pragma once

/* Checks that all Raft groups are fully replicated. Tiers 2 and 3 use this check. */

#include "common/base/text.h"
#include "common/config/config.h"

/* Returns whether every shard has a leader and the expected number of voters, every member has
 * applied the entire log, and no other replicas exist. Otherwise, appends the cause to `reason`.
 * `hosts` contains the roles of at least three shardhosts, all of which must be running. */
bool sim_groups_fully_replicated(void *const *hosts, size_t count, const struct nk_config *config,
                                 struct nk_text *reason);
