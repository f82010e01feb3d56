#pragma once

/* Builds the first version of the cluster registry. Only the leader of the system shard does this
 * (registry_leader.h). */

#include "common/base/text.h"
#include "common/registry/cluster_registry.h"

struct host;

/* Builds the registry, which the caller must release with nk_cluster_registry_deinit. Returns false
 * if it cannot be built yet, and adds the reason to `reason`. Must be called on the event loop
 * thread of the host that leads the system shard. */
[[nodiscard]] bool registry_seed_build(const struct host *host,
                                       struct nk_cluster_registry *out_registry,
                                       struct nk_text *reason);
