#pragma once

/* Makes a new store a member of a cluster: founds one, or joins one.  discovery/ decides; this file
 * lets it look at the cluster's state, makes its decisions durable, and tells gossip.  Until then
 * the store serves no shard.  Loop thread. */

#include "common/service/service.h"
#include "services/shardhost/store/identity.h"

struct host;

/* Looks at what has changed; returns when it wants to be called again. */
uint64_t bootstrap_tick(struct host *host);

/* Opens the system shard on the store that has founded the cluster, unless the log knows it. */
NK_MUST_CHECK enum nk_err bootstrap_open_system_shard(struct host *host, struct nk_text *reason);

/* Makes `identity` the founder of a new cluster, whose system shard begins on `stores`, itself
 * first.  Durable when it returns. */
NK_MUST_CHECK enum nk_err bootstrap_new_cluster(const struct nk_service_context *context,
                                                struct identity *identity, const uint64_t *stores,
                                                size_t store_count, struct nk_prng *prng,
                                                struct nk_text *reason);

void bootstrap_open(struct host *host);
void bootstrap_close(struct host *host);

/* Returns the error that has made the bootstrap fail, or NK_OK. After an error, the process must
 * exit, and *out_reason explains why. */
enum nk_err bootstrap_fault(const struct host *host, const char **out_reason);
