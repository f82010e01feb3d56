#pragma once

/* Whether the groups of some shardhosts are whole.  For tiers 2 and 3. */

#include "common/base/text.h"
#include "common/config/config.h"

/* Each shard has a leader and as many voters as it should.  Every member runs on one
 * of the hosts and has applied the whole log, and the hosts have no other replica.  `hosts`: the
 * roles of three or more shardhosts, all running.  `reason`: gets what is missing. */
bool sim_groups_whole(void *const *hosts, size_t count, const struct nk_config *config,
                      struct nk_text *reason);
